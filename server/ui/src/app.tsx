// The application shell: navigation, routing and connection status.
import {
  Activity,
  Bell,
  BellOff,
  Boxes,
  FileBadge,
  Globe,
  History,
  KeyRound,
  LayoutDashboard,
  type LucideIcon,
  Network,
  Rocket,
  SearchIcon,
  Server,
  ShieldCheck,
  Siren,
  Split,
  Workflow,
} from "lucide-preact";
import { render } from "preact";
import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";
import { asError, behind, goneSince, request } from "./api";
import { clock } from "./format";
import { LateSecrets, lateSecrets } from "./forms/secret";
import { useKeys } from "./keys";
import type { Whoami } from "./model";
import { Button, Choice, Dialog, Heading, Mark, PageDialog, Problem } from "./parts/basics";
import { Receipt, receipt } from "./parts/change";
import { Search } from "./parts/search";
import { paused, refresh, useQuery } from "./query";
import { link, route } from "./route";
import { AlertBadge, Alerts } from "./screens/alerts";
import { Certificates } from "./screens/certificates";
import { Edge, Request } from "./screens/edge";
import { Gateways, OneGateway } from "./screens/gateways";
import { Hosts, OneHost } from "./screens/hosts";
import { Incidents, OneIncident } from "./screens/incidents";
import { Login } from "./screens/login";
import { ServiceMap } from "./screens/map";
import { Overview } from "./screens/overview";
import { Policy } from "./screens/policy";
import { OneRollout, Rollouts } from "./screens/rollout";
import { Routes } from "./screens/routes";
import { Servers } from "./screens/servers";
import { OneService } from "./screens/service";
import { Services } from "./screens/services";
import { Silences } from "./screens/silences";
import { LiveRequests } from "./screens/tap";
import { Time } from "./screens/time";
import { Tokens } from "./screens/tokens";
import { fullName, logOut, resume, session, updateUser } from "./session";
import { useStore } from "./store";
import { theme } from "./theme";
import { userName } from "./users";

interface MenuItem {
  /** The page's name in URLs. Renaming it breaks bookmarks. */
  screen: string;
  title: string;
  Icon: LucideIcon;
  shortcut?: string;
  /** The heading of the menu section that starts with this item. */
  section?: string;
}

const menu: MenuItem[] = [
  { screen: "now", title: "Overview", Icon: LayoutDashboard, shortcut: "1" },
  { screen: "alerts", title: "Alerts", Icon: Bell, shortcut: "a" },
  { screen: "incidents", title: "Incidents", Icon: Siren, shortcut: "i" },
  { screen: "silences", title: "Silences", Icon: BellOff },
  { screen: "service", title: "Services", Icon: Boxes, shortcut: "2", section: "Observe" },
  { screen: "edge", title: "Service map", Icon: Workflow, shortcut: "3" },
  { screen: "gateway", title: "Gateways", Icon: Globe },
  { screen: "tap", title: "Live requests", Icon: Activity },
  { screen: "time", title: "History", Icon: History, shortcut: "4" },
  { screen: "rollout", title: "Rollouts", Icon: Rocket, shortcut: "5", section: "Control" },
  { screen: "policy", title: "Intentions", Icon: ShieldCheck, shortcut: "6" },
  { screen: "route", title: "Routes", Icon: Split },
  { screen: "host", title: "Hosts", Icon: Server, section: "Infrastructure" },
  { screen: "server", title: "Servers", Icon: Network },
  { screen: "certificates", title: "Certificates", Icon: FileBadge },
  { screen: "token", title: "Tokens", Icon: KeyRound },
];

function choose({ screen, params: { name, src, dst, id = "" } }: typeof route.value) {
  switch (screen) {
    case "now":
      return <Overview />;
    case "alerts":
      return <Alerts />;
    case "incidents":
      return id ? <OneIncident id={id} /> : <Incidents />;
    case "silences":
      return <Silences />;
    case "service":
      return name ? <OneService name={fullName(name)} /> : <Services />;
    case "edge":
      return src && dst ? <Edge src={fullName(src)} dst={fullName(dst)} /> : <ServiceMap />;
    case "gateway":
      return name ? <OneGateway name={fullName(name)} /> : <Gateways />;
    case "request":
      return <Request id={id} />;
    case "tap":
      return <LiveRequests />;
    case "time":
      return <Time />;
    case "rollout":
      return name ? <OneRollout name={fullName(name)} /> : <Rollouts />;
    case "policy":
      return <Policy />;
    case "route":
      return <Routes />;
    case "host":
      return name ? <OneHost name={name} /> : <Hosts />;
    case "server":
      return <Servers />;
    case "certificates":
      return <Certificates />;
    case "token":
      return <Tokens />;
    default:
      return <Heading title="Page not found" note="Choose a page from the menu, or press / to search." />;
  }
}

function Screen(place: typeof route.value) {
  const [error] = useErrorBoundary((e) => reportError(e));
  const main = useRef<HTMLElement>(null);
  useLayoutEffect(() => {
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, []);
  return (
    <main ref={main} tabIndex={-1} class="stack">
      {error ? (
        <>
          <Heading title="Something went wrong" note="Reload the page, or use meshctl to view the same information." />
          <Problem error={asError(error)} />
        </>
      ) : (
        choose(place)
      )}
      <PageDialog />
    </main>
  );
}

const keys = {
  "/": "Search",
  "1 to 6": "Switch pages",
  a: "Show alerts",
  i: "Show incidents",
  "j, k": "Select the next or previous row",
  Enter: "Open the selected row",
  p: "Pause or resume updates",
  Esc: "Close a dialog",
  "?": "Show this help",
};

const Help = ({ close }: { close: () => void }) => (
  <Dialog title="Keyboard shortcuts and theme" close={close}>
    <dl>
      {Object.entries(keys).map(([key, what]) => (
        <>
          <dt>
            <kbd>{key}</kbd>
          </dt>
          <dd>{what}</dd>
        </>
      ))}
    </dl>
    <Choice
      label="Theme"
      options={{ system: "System", light: "Light", dark: "Dark" }}
      value={useStore(theme)}
      set={(to) => theme.set(to)}
    />
    <p class="quiet">Times are shown in {Intl.DateTimeFormat().resolvedOptions().timeZone}.</p>
    <a href="licenses.txt">Open source licenses</a>
  </Dialog>
);

function Frame({ who }: { who: Whoami }) {
  const place = useStore(route);
  const [gone, stale, halted] = [useStore(goneSince), useStore(behind), useStore(paused)];
  const [dialog, open] = useState<"search" | "help">();
  // This also keeps "Live" and "Offline" current on the screens that ask only once.
  const latest = useQuery(5, request<Whoami>, "whoami").data;
  useEffect(() => {
    if (latest && updateUser(latest)) refresh();
  }, [latest]);
  useLayoutEffect(
    () => () => {
      // The next user must not see them.
      receipt.set(undefined);
      lateSecrets.set([]);
    },
    [],
  );
  const close = () => open(undefined);
  const pause = () => paused.set(!paused.value);
  useKeys({
    ...Object.fromEntries(menu.filter((item) => item.shortcut).map((item) => [item.shortcut, () => location.assign(link(item.screen))])),
    "/": () => open("search"),
    "?": () => open("help"),
    p: pause,
  });
  const { name, src, dst, id } = place.params;
  return (
    <div class="shell">
      <header class="sidebar">
        <div class="brand" title={`${who.trust_domain}, server ${who.server}`}>
          <img src="icon.svg" alt="" />
          <div>
            <strong>meshd</strong>
            <p class="quiet small cut">{who.trust_domain}</p>
          </div>
        </div>
        <Button onClick={() => open("search")}>
          <SearchIcon /> Search <kbd>/</kbd>
        </Button>
        <nav aria-label="Main">
          {menu.map(({ screen, title, Icon, section }) => (
            <>
              {section && <p>{section}</p>}
              <a href={link(screen)} aria-current={screen === place.screen ? "page" : undefined}>
                <Icon />
                {title}
                {screen === "alerts" && <AlertBadge />}
              </a>
            </>
          ))}
        </nav>
        <div class="account">
          <Button look="plain" onClick={pause}>
            <Mark tone={gone ? "fail" : halted || stale ? "warn" : "ok"} />
            {halted ? "Paused" : gone ? "Offline" : "Live"}
          </Button>
          <Button look="plain" onClick={() => open("help")}>
            Help
          </Button>
          <span class="who quiet cut" title={who.token?.user ?? userName(who)}>
            {userName(who)}
          </span>
          {who.subject === "anonymous" ? (
            <Button look="primary" onClick={() => session.set({})}>
              Log in
            </Button>
          ) : (
            <Button look="plain" onClick={logOut}>
              Log out
            </Button>
          )}
        </div>
      </header>
      <Screen key={[place.screen, name, src, dst, id].join()} {...place} />
      <aside class="dock" aria-label="Messages">
        <Receipt />
        {(gone > 0 || stale) && (
          <p class={`notice ${gone ? "fail" : "warn"}`} role="alert">
            {gone ? (
              <>
                <strong>
                  No response from server {who.server} since {clock(gone)}.
                </strong>{" "}
                Showing the last data received. Service traffic does not depend on the servers. This page will keep retrying, or you can
                open the UI on another server.
              </>
            ) : (
              <>
                <strong>Server {who.server} has lost contact with the leader.</strong> This data may be out of date, and changes will fail.
              </>
            )}
          </p>
        )}
      </aside>
      <LateSecrets />
      {dialog === "search" && <Search close={close} />}
      {dialog === "help" && <Help close={close} />}
    </div>
  );
}

function App() {
  const state = useStore(session);
  if (state?.who) return <Frame key={state.who.subject + state.who.token?.accessor} who={state.who} />;
  return <main>{state ? <Login why={state.error} /> : <p class="empty loading">Loading…</p>}</main>;
}

void resume();
render(<App />, document.getElementById("app") ?? document.body);
