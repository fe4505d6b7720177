// Display names for users and tokens.

export interface Token {
  accessor: string;
  description?: string;
  policies?: string[];
  roles?: string[];
  user?: string;
  display_name?: string;
  groups?: string[];
  workload?: unknown;
  created: string;
  created_by?: string;
  expires?: string;
  expired?: boolean;
  managed_by?: string;
}

/** A token without a description is named after its first role or policy. */
export const tokenName = (t: Token) => t.user ?? t.description ?? `${t.roles?.[0] ?? t.policies?.[0] ?? "API"} token`;

/** The name of the logged-in user. Users can edit their profile name, so it is only shown to themselves. */
export function userName({ subject, token }: { subject: string; token?: Token }): string {
  if (token) return token.display_name ?? tokenName(token);
  return subject === "anonymous" ? "read-only" : "local admin";
}

/** Converts an author's ID, such as "token:9f3a66f01b77c2d4", to a name if one is known. */
export function authorName(id: string, tokens: Token[] = []): string {
  const token = tokens.find((t) => `token:${t.accessor}` === id);
  if (token) return tokenName(token);
  return id === "local:admin-socket" ? "local admin" : id.replace(/^user[: ]/, "").replace(/^token (.*) \(accessor \w+\)$/, "$1");
}
