# The ACL policy of Nomad for meshd agents. They only read.

# Allocations with their jobs and checks. Those of other namespaces are not in the mesh.
namespace "*" {
  capabilities = ["read-job"]
}

# Which allocations a client has.
node {
  policy = "read"
}

# The ID of the client, unless agent.hcl has it.
agent {
  policy = "read"
}
