// How a route rule divides traffic between its destinations.
import { percent, short } from "../format";
import type { Item } from "../model";

export interface Destination {
  service?: string;
  port?: string;
  subset?: string;
  weight?: number;
}

export interface RouteRule {
  name?: string;
  ports?: string[];
  match?: Record<string, unknown>;
  to?: Destination[];
  redirect?: unknown;
}

export type Route = Item<{ rules?: RouteRule[] }>;

export const isSplit = (rule: RouteRule) => (rule.to?.length ?? 0) > 1;

export const destinationName = (d: Destination, own: string) =>
  [short(d.service || own), d.subset, d.port && `port ${d.port}`].filter(Boolean).join(" ");

const weightOf = (d: Destination) => d.weight ?? 1; // a single destination needs no weight

export const shareOf = (d: Destination, all: Destination[]) =>
  percent(
    weightOf(d),
    all.reduce((sum, other) => sum + weightOf(other), 0),
  );

/** Formats any match condition, including ones that are newer than the UI. */
function describe(value: unknown): string {
  if (Array.isArray(value)) return value.map(describe).join(", ");
  if (!value || typeof value !== "object") return String(value ?? "");
  return Object.entries(value)
    .filter(([, inner]) => inner)
    .map(([key, inner]) => (inner === true ? key : key === "name" ? describe(inner) : `${key.replace("_", " ")} ${describe(inner)}`))
    .join(" ");
}

export const routeContains = (route: Route, text: string) =>
  `${route.name} ${describe(route.spec.rules?.map((r) => [r.name, r.match, r.to]))}`.toLowerCase().includes(text.toLowerCase());

export const RuleTitle = ({ rule, index }: { rule: RouteRule; index: number }) => (
  <p>
    <strong>{rule.name || `Rule ${index + 1}`}</strong>{" "}
    <span class="quiet">{describe({ ports: rule.ports, ...rule.match }) || (index ? "all other requests" : "all requests")}</span>
  </p>
);

/** The shares are also given as text, so screen readers skip the bar. */
export const SplitBar = ({ to }: { to: Destination[] }) => (
  <div class="split-bar split-colors" aria-hidden="true">
    {to.map((d) => (
      <span style={{ flexGrow: String(weightOf(d)) }} />
    ))}
  </div>
);
