package adopt

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// maxRecipes is how many users' commands a preview prints. Structured output has them all.
const maxRecipes = 5

var nameSeparators = regexp.MustCompile(`[^a-z0-9]+`)

// refusedUser is a user that runs a service, and whose other processes, such as rabbitmqctl, a closed port refuses.
type refusedUser struct {
	Node string `json:"node"`
	User string `json:"user"`
	// Commands admit the user, if an operator runs them in order.
	Commands []recipeCommand `json:"commands"`
}

type recipeCommand struct {
	// Node is where to run the command. It is empty for a server.
	Node    string `json:"node,omitempty"`
	Command string `json:"command"`
}

// reviewTools finds the service's own users that closing locks out. It admits none, because accounts such as www-data
// also run unrelated programs.
func (r *runner) reviewTools(ctx context.Context, s *step) error {
	if !s.closing() {
		return nil
	}

	for _, workload := range r.mesh.workloadsOf(s.Service) {
		ports := filter(workload.Ports, func(port client.DiscoveredPort) bool {
			return !port.UDP && directcall.Closes(s.after, workload, port)
		})
		if len(ports) == 0 {
			continue
		}

		// Without a report of the users, it's unknown whether this one has an identity, and a second one would disable both.
		if len(workload.Users) == 0 && !slices.Contains([]string{"", "root", "0"}, workload.User) {
			s.warnf("Tools that run as %s on %s may be refused: see %q in the adoption guide",
				workload.User, workload.Node, "Let an administrator in")
		}

		for _, user := range workload.Users {
			if err := r.reviewUser(ctx, s, workload.Node, user, ports); err != nil {
				return err
			}
		}
	}

	return nil
}

func (r *runner) reviewUser(
	ctx context.Context, s *step, node string, user client.UnitUser, ports []client.DiscoveredPort,
) error {
	listed := slices.ContainsFunc(s.RefusedUsers, func(u refusedUser) bool { return u.Node == node && u.User == user.Name })
	if user.Exempt || listed {
		return nil
	}

	needsIntention := false

	for _, port := range ports {
		verdict, err := r.verdict(ctx, user.Service, s.Service, port.Name)
		if err != nil {
			return err
		}

		switch verdict {
		case directcall.Allowed, directcall.Observed:
		case directcall.NoIntention:
			needsIntention = true
		default:
			s.warnf("Tools that run as %s on %s may be refused: an intention restricts %s",
				user.Name, node, user.Service.Short())
		}
	}

	if needsIntention {
		refused := refusedUser{Node: node, User: user.Name, Commands: r.recipe(s.Service, node, user)}
		s.RefusedUsers = append(s.RefusedUsers, refused)
	}

	return nil
}

// recipe returns the commands that give a user an identity, unless it has one, and allow it to call a service.
func (r *runner) recipe(service catalog.Name, node string, user client.UnitUser) []recipeCommand {
	identity := cmp.Or(user.Service, r.mesh.nameForUser(node, user.Name))

	allow := shell.Command("sudo meshctl intention allow %s %s", r.argument(identity), r.argument(service))
	if !user.Service.IsZero() {
		return []recipeCommand{{Command: allow}}
	}

	// Declaring the service lets the intention name it before the host has registered it.
	manifest := fmt.Sprintf("{kind: service, namespace: %s, name: %s}", identity.Namespace, identity.Name)

	literal := strings.NewReplacer("${", "$${", "%{", "%%{").Replace(strconv.Quote(user.Name)) // HCL has templates
	write := shell.Command("printf %s %s %s '}' | sudo tee /etc/meshd/services.d/%s.hcl", `%s\n`,
		fmt.Sprintf("service %q {", identity.Name), "  workload { user = "+literal+" }", identity.Name)

	return []recipeCommand{
		{Command: shell.Command("echo %s | sudo meshctl apply -f -", manifest)},
		{Command: shell.Command("sudo meshctl nodes allow %s %s", node, r.argument(identity))},
		{Command: allow},
		{Node: node, Command: write},
	}
}

// nameForUser proposes a service name for a user on a node. It doesn't depend on the destination, because a user can
// have only one identity. It includes the node, so that an intention doesn't admit other hosts' users of that name.
func (m *mesh) nameForUser(node, user string) catalog.Name {
	const maxStem = 54 // leaves room for the hash in a DNS label

	name := catalog.Name{Namespace: catalog.DefaultNamespace, Name: user + "-on-" + node}
	if catalog.CheckLabel(name.Name) == nil && len(m.workloadsOf(name)) == 0 {
		return name
	}

	hash := sha256.Sum256([]byte(user + " " + node))
	stem := strings.Trim(nameSeparators.ReplaceAllString(strings.ToLower(name.Name), "-"), "-")
	name.Name = fmt.Sprintf("%.*s-%x", maxStem, stem, hash[:4])

	return name
}

func (p *printer) refusedUsers(s *step) {
	for i, user := range s.RefusedUsers {
		if i == maxRecipes {
			p.warn("The JSON output has the commands for %s", count(len(s.RefusedUsers)-i, "more user"))
			return
		}

		p.warn("Tools that run as %s on %s, outside the unit, will be refused. To admit every process of that user:",
			user.User, user.Node)

		for j, command := range user.Commands {
			if j == 0 || command.Node != user.Commands[j-1].Node {
				p.line("     # on %s", cmp.Or(command.Node, "a server"))
			}

			p.line("     %s", command.Command)
		}
	}
}
