// Which instances can receive traffic, for warnings before traffic is shifted.
import type { Instance, Item, Service } from "../model";
import { belongingTo, instancesOf, item } from "../read";
import { may } from "../session";

type Metadata = Record<string, string>;

interface Subsets {
  subsets?: Record<string, Metadata>;
  default_subset?: string;
  ports?: Subsets[];
}

export const isHealthy = ({ status: s }: Instance) => !s.stale && !s.down && !s.drain && ["passing", "warning"].includes(s.health);

export const hasMetadata = (instance: Instance, wanted: Metadata) =>
  Object.entries(wanted).every(([key, value]) => instance.spec.meta?.[key] === value);

/** Returns null if the user can't see the service's instances. */
export const healthyInstances = async (service: string) =>
  may("read", "instance", service) ? (await instancesOf(service)).filter(isHealthy) : null;

/** Counts the healthy instances in a subset. Returns null if the count is unknown, or differs from port to port. */
export async function subsetSize(service: string, subset?: string): Promise<number | null> {
  if (!may("read", "service", service) || (await item<Service>("services", service)).status.egress) return null;
  const [instances, [policy]] = await Promise.all([healthyInstances(service), belongingTo<Item<Subsets>>("service_policies", service)]);
  const name = subset || policy?.spec.default_subset;
  const selector = name ? policy?.spec.subsets?.[name] : {};
  if (!instances || !selector || policy?.spec.ports?.some((port) => port.subsets || port.default_subset)) return null;
  return instances.filter((i) => hasMetadata(i, selector)).length;
}
