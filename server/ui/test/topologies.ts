// Made-up meshes for tests of the service map.
import type { Flow } from "../src/model";

const full = (name: string) => (name.includes("/") ? name : `default/${name}`);

export function call(source: string, destination: string, rate = 10, rest: Partial<Flow> = {}): Flow {
  return {
    source: full(source),
    destination: full(destination),
    rate,
    requests: 300 * rate,
    sessions: 0,
    errors: 0,
    denied: 0,
    limited: 0,
    verdict: rest.errors || rest.denied ? "bad" : "good",
    ...rest,
  };
}

export const stalled: Partial<Flow> = { verdict: "bad", waiting: { count: 5, oldest_ms: 70_000, overdue: 5, stuck: 4 } };

export const pool = { tcp_open: 8, bytes_sent: 20_000, bytes_received: 1_480_000, tcp_response_p50_ms: 2, tcp_response_p99_ms: 12 };

/** Twelve services, including a gateway, a database, an egress service and a peer mesh's service. */
export const shop = [
  call("edge", "web", 120),
  call("web", "catalog", 80),
  call("web", "cart", 35),
  call("web", "search", 22),
  call("web", "checkout", 9, { errors: 40 }),
  call("search", "catalog", 20),
  call("checkout", "cart", 9),
  call("checkout", "payments", 9, { errors: 300 }),
  call("checkout", "site-b:default/shipping", 8),
  call("checkout", "email", 8),
  call("payments", "bank", 8),
  call("cart", "db", 0, pool),
  call("catalog", "db", 0, pool),
  call("batch/reports", "payments", 1, { denied: 300 }),
];

/** Services in tiers. Each has a caller in the tier before it, and some have a second caller anywhere in the two tiers before it. */
export function tiers(sizes: number[], namespaces = 1): Flow[] {
  const roles = ["gateway", "frontend", "api", "backend", "worker", "store"];
  const name = (tier: number, i: number) => `${namespaces > 1 ? `team-${(i + tier) % namespaces}` : "default"}/${roles[tier]}-${i}`;
  const flows = new Map<string, Flow>();
  for (const [tier, size] of sizes.entries()) {
    for (let i = 0; tier > 0 && i < size; i++) {
      const add = (from: number, share: number) => {
        const f = call(name(from, Math.floor(share * (sizes[from] ?? 0))), name(tier, i), 1 + ((i * 37) % 90), {
          errors: flows.size % 29 === 20 ? 290 : 0,
        });
        flows.set(`${f.source} ${f.destination}`, f);
      };
      add(tier - 1, i / size);
      if (i % 3) add(Math.max(0, tier - (i % 4 ? 1 : 2)), (i * 0.618 + tier * 0.3) % 1);
    }
  }
  return [...flows.values()];
}
