// The service map's icons and line styles, and the legend that explains them.
import {
  ArrowLeftRight,
  Box,
  CircleHelp,
  Database,
  Globe,
  Layers,
  LogIn,
  type LucideIcon,
  Network,
  ShieldOff,
  SquareDashed,
} from "lucide-preact";
import { calls, flowTone, isTCP } from "../format";
import type { Flow } from "../model";
import { Mark } from "../parts/basics";
import type { NodeKind } from "./graph";

export const nodeKinds: Record<NodeKind, { name: string; Icon: LucideIcon }> = {
  service: { name: "Service", Icon: Box },
  tcp: { name: "TCP service", Icon: Database },
  gateway: { name: "Ingress gateway", Icon: LogIn },
  "mesh-gateway": { name: "Mesh gateway", Icon: ArrowLeftRight },
  egress: { name: "External service", Icon: Globe },
  peer: { name: "Peer mesh", Icon: Network },
  unknown: { name: "Other caller", Icon: CircleHelp },
  group: { name: "Namespace", Icon: Layers },
  proposed: { name: "Proposed service", Icon: SquareDashed },
  outside: { name: "Unknown workload", Icon: ShieldOff },
};

export const lineStyles = {
  http: "HTTP, gRPC",
  tcp: "TCP",
  degraded: "Degraded",
  failing: "Failing",
  denied: "Denied",
  direct: "Direct, outside the mesh",
};

export function lineStyle(f: Flow): keyof typeof lineStyles {
  if (f.denied > f.errors && f.denied >= 0.05 * calls(f)) return "denied";
  if (flowTone(f) === "fail") return "failing";
  if (flowTone(f) === "warn") return "degraded";
  if (f.direct) return "direct";
  return isTCP(f) ? "tcp" : "http";
}

export const Legend = ({ kinds, direct }: { kinds: Set<string>; direct: boolean }) => (
  <ul class="map-legend" aria-label="Legend">
    {Object.entries(nodeKinds)
      .filter(([kind]) => kinds.has(kind))
      .map(([kind, { name, Icon }]) => (
        <li key={kind} data-kind={kind}>
          <Icon />
          {name}
        </li>
      ))}
    {Object.entries(lineStyles)
      .filter(([style]) => direct || style !== "direct")
      .map(([style, name]) => (
        <li key={name} data-line={style}>
          {style === "degraded" && <Mark tone="warn" />}
          {style === "failing" && <Mark tone="fail" />}
          {name}
        </li>
      ))}
    <li>
      <Mark tone="unknown" />
      No evidence
    </li>
  </ul>
);
