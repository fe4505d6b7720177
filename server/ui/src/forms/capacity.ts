// Which instances can receive traffic, for warnings before traffic is shifted.
import type { Instance, Item, Service } from "../model";
import { belongingTo, instancesOf, item } from "../read";
import { may } from "../session";

type Metadata = Record<string, string>;

interface Selector {
  tags?: string[];
  not_tags?: string[];
  tagged?: boolean;
  meta?: Metadata;
  not_meta?: Record<string, string[]>;
  meta_keys?: string[];
  not_meta_keys?: string[];
  any_of?: Selector[];
}

interface Subsets {
  subset_rules?: (Selector & { name: string })[];
  subsets?: Record<string, Metadata>;
  default_subset?: string;
  ports?: Subsets[];
}

export const isHealthy = ({ status: s }: Instance) => !s.stale && !s.down && !s.drain && ["passing", "warning"].includes(s.health);

export const hasMetadata = (instance: Instance, wanted: Metadata) =>
  Object.entries(wanted).every(([key, value]) => instance.spec.meta?.[key] === value);

function matches(instance: Instance, selector: Selector): boolean {
  const { tags = [], meta = {} } = instance.spec;
  const hasTag = (tag: string) => tags.includes(tag);
  const hasKey = (key: string) => Object.keys(meta).includes(key);
  const excluded = Object.entries(selector.not_meta ?? {}).some(([key, values]) => values.some((value) => meta[key] === value));
  if (excluded || selector.not_tags?.some(hasTag) || selector.not_meta_keys?.some(hasKey)) return false;
  if (selector.tagged === (tags.length === 0)) return false;
  if (selector.any_of?.length && !selector.any_of.some((alternative) => matches(instance, alternative))) return false;
  return (selector.tags ?? []).every(hasTag) && (selector.meta_keys ?? []).every(hasKey) && hasMetadata(instance, selector.meta ?? {});
}

/** Returns null if the user can't see the service's instances. */
export const healthyInstances = async (service: string) =>
  may("read", "instance", service) ? (await instancesOf(service)).filter(isHealthy) : null;

/** Counts the healthy instances in a subset. Returns null if the count is unknown, or differs from port to port. */
export async function subsetSize(service: string, subset?: string): Promise<number | null> {
  if (!may("read", "service", service) || (await item<Service>("services", service)).status.egress) return null;
  const [instances, [policy]] = await Promise.all([healthyInstances(service), belongingTo<Item<Subsets>>("service_policies", service)]);
  const name = subset || policy?.spec.default_subset;
  const meta = name ? policy?.spec.subsets?.[name] : {};
  const selector = meta ? { meta } : policy?.spec.subset_rules?.find((rule) => rule.name === name);
  if (!instances || !selector || policy?.spec.ports?.some((port) => port.subsets || port.default_subset)) return null;
  return instances.filter((i) => matches(i, selector)).length;
}
