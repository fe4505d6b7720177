// Commands and Terraform configuration for operations that POST /v1/export doesn't cover.

/** Quotes text as one word for a POSIX shell. */
const quote = (text: string) => (/^\w[\w,./:@+=-]*$/.test(text) ? text : `'${text.replaceAll("'", `'"'"'`)}'`);

type Flags = Record<string, string | number | boolean | (string | number)[] | undefined>;

/** Builds a meshctl command. Lists are joined with commas, and empty flags are omitted. */
export function meshctl(words: string[], flags: Flags = {}): string {
  const given = Object.entries(flags).flatMap(([name, value]) => {
    if (value === true) return `--${name}`;
    return value && String(value) ? [`--${name}`, quote(String(value))] : [];
  });
  return ["meshctl", ...words.map(quote), ...given].join(" ");
}

export interface TokenRequest {
  description: string;
  policies: string[];
  roles: string[];
  read_namespaces?: string[];
  write_namespaces?: string[];
  ttl?: string;
}

export const tokenCommand = ({ description, policies, roles, read_namespaces, write_namespaces, ttl }: TokenRequest) =>
  meshctl(["token", "create"], {
    description,
    policy: policies,
    role: roles,
    "read-namespace": read_namespaces,
    "write-namespace": write_namespaces,
    ttl,
  });

/** Quotes an HCL string, escaping the sequences that would start a template. */
const hclString = (text: string) => JSON.stringify(text).replace(/([$%])\{/g, "$1$1{");

export function tokenTerraform(token: TokenRequest): string {
  const label = (token.description.toLowerCase().match(/[a-z][a-z0-9]*/g) ?? ["token"]).join("_");
  const attributes = Object.entries<string | string[] | undefined>({ ...token }).flatMap(([name, value]) => {
    if (!value?.length) return [];
    return `  ${name.padEnd(11)} = ${Array.isArray(value) ? `[${value.map(hclString).join(", ")}]` : hclString(value)}`;
  });
  return `variable "${label}_secret" {
  type      = string
  ephemeral = true
}

resource "mesh_token" "${label}" {
${attributes.join("\n")}
  secret_wo   = var.${label}_secret
}
`;
}
