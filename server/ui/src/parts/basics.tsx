// What every screen is made of.
import { type ComponentChildren, Fragment } from "preact";
import { useEffect, useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type ApiError, now } from "../api";
import { count, duration, edgeName, none, sentence, short } from "../format";
import type { Call, Coverage, Tone } from "../model";
import { isService, peerOf } from "../names";
import type { Query } from "../query";
import { link, route, setParams, useParams } from "../route";
import type { Sorting } from "../sort";
import { Store, useStore } from "../store";

export interface Children {
  children?: ComponentChildren;
}

const shapes = {
  ok: "M6 2a4 4 0 1 0 .01 0",
  warn: "M6 1l5.5 10H.5z",
  fail: "M6 0l6 6-6 6-6-6z",
  unknown: "M6 1.5a4.5 4.5 0 1 0 .01 0zM6 3a3 3 0 1 1-.01 0z",
  idle: "M2 5h8v2H2z",
};
const words = { ok: "healthy", warn: "warning", fail: "failing", unknown: "no evidence", idle: "idle" };

/** A status indicator that uses both shape and color. The evidence is shown on hover. */
export const Mark = ({ tone, evidence }: { tone: Tone; evidence?: string }) => (
  <svg class={`mark ${tone}`} viewBox="0 0 12 12" role="img" aria-label={words[tone]}>
    {evidence && <title>{evidence}</title>}
    <path d={shapes[tone]} />
  </svg>
);

export function Heading({ title, note, children }: { title: string; note?: ComponentChildren } & Children) {
  useEffect(() => {
    document.title = `${title} · meshd`;
  }, [title]);
  return (
    <div class="heading">
      <div>
        <h1>{title}</h1>
        <p class="quiet">{note}</p>
      </div>
      <div class="tools">{children}</div>
    </div>
  );
}

export const Panel = ({ title, tools, children }: { title: string; tools?: ComponentChildren } & Children) => (
  <section class="panel" aria-label={title}>
    <header>
      <h2>{title}</h2>
      <div class="tools">{tools}</div>
    </header>
    {children}
  </section>
);

interface StatProps extends Children {
  label: string;
  value?: string | number;
  tone?: Tone;
  href?: string;
}

/** A tile with one headline number and a note below it. Put tiles in an element with the class "stats". */
export function Stat({ label, value = none, tone, href, children }: StatProps) {
  const Tile = href ? "a" : "div";
  return (
    <Tile class="panel stat" href={href}>
      <span class="quiet">{label}</span>
      <strong>{value}</strong>
      <span class="quiet small">
        {tone && <Mark tone={tone} />}
        {children || "\u00a0"}
      </span>
    </Tile>
  );
}

/** A row of labeled numbers. */
export const Metrics = ({ of }: { of: Record<string, string | number> }) => (
  <dl class="metrics">
    {Object.entries(of).map(([label, value]) => (
      <div key={label}>
        <dt>{label}</dt>
        <dd>{value}</dd>
      </div>
    ))}
  </dl>
);

/** A list of labeled values. Empty values are left out. */
export const Properties = ({ of }: { of: Record<string, ComponentChildren> }) => (
  <dl class="properties">
    {Object.entries(of)
      .filter(([, value]) => value)
      .map(([label, value]) => (
        <Fragment key={label}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </Fragment>
      ))}
  </dl>
);

interface ButtonProps extends Children {
  onClick?: () => void;
  look?: "primary" | "danger" | "plain";
  disabled?: boolean;
  label?: string;
}

/** A disabled one keeps the focus, which the attribute disabled would throw back to the top of the page. */
export const Button = ({ onClick, look, disabled, label, children }: ButtonProps) => (
  <button
    type={onClick ? "button" : "submit"}
    class={look}
    onClick={disabled ? (e) => e.preventDefault() : onClick}
    aria-disabled={disabled || undefined}
    aria-label={label}
  >
    {children}
  </button>
);

export const Empty = ({ children }: Children) => <p class="empty">{children}</p>;

export function Problem({ error }: { error?: ApiError }) {
  if (!error) return null;
  if (error.code === "unauthorized") return <Empty>Log in to see this.</Empty>;
  return (
    <p class={`notice ${error.forbidden ? "" : "fail"}`} role="alert">
      {error.forbidden ? sentence(error.message) : error.message}
      {error.next && `\n${error.next}`}
    </p>
  );
}

/** An answer, or why there is none. An outdated one stays, and says so. */
export function Loaded<T>({ query: { data, error }, children }: { query: Query<T>; children: (data: T) => ComponentChildren }) {
  if (data === undefined) return error ? <Problem error={error} /> : <p class="empty loading">Loading…</p>;
  return (
    <>
      {children(data)}
      {error && error.code !== "unreachable" && <p class="notice warn">This data may be out of date: {error.message}</p>}
    </>
  );
}

/** Tells what figures leave out. */
export function Gaps({ of }: { of?: Coverage }) {
  const hosts = [...(of?.silent ?? []), ...(of?.inexact ?? [])];
  return (
    <>
      {hosts.length > 0 && (
        <p class="notice warn">
          Traffic data from {count(hosts.length, "host")} may be missing or inaccurate. {hosts.slice(0, 3).join("; ")}
        </p>
      )}
      {of?.notes?.slice(0, 10).map((note) => (
        <p key={note} class="notice">
          {note}
        </p>
      ))}
      {(of?.notes?.length ?? 0) > 10 && <p class="notice">Some notes are not shown. Use meshctl to see them all.</p>}
    </>
  );
}

export const Ago = ({ at }: { at?: string }) => (
  <time dateTime={at} title={at}>
    {at ? `${duration(now() - Date.parse(at))} ago` : none}
  </time>
);

/** A peer's service has no screen of its own, so it leads to its edges. */
export const serviceLink = (name?: string) => (peerOf(name) ? link("edge", { q: short(name), healthy: 1 }) : link("service", { name }));

export const ServiceLink = ({ name }: { name?: string }) =>
  peerOf(name) || isService(name) ? <a href={serviceLink(name)}>{short(name)}</a> : <span>{short(name)}</span>;

export const edgeLink = (c: Call) => link("edge", { src: c.source, dst: c.destination });

export const EdgeLink = ({ of }: { of: Call }) =>
  of.source && of.destination ? <a href={edgeLink(of)}>{edgeName(of)}</a> : <span>{edgeName(of)}</span>;

/** One page of rows, and the buttons that turn it. With a parameter, the page is in the address. */
export function usePage<T>(all: T[], size: number, parameter?: string) {
  const [local, setLocal] = useState(1);
  const params = useParams();
  const pages = Math.ceil(all.length / size);
  const page = Math.max(1, Math.min(pages, parameter ? Math.floor(Number(params[parameter])) || 1 : local));
  const turn = (to: number) => () => (parameter ? setParams({ [parameter]: to }) : setLocal(to));
  const pager = pages > 1 && (
    <div class="pager">
      {(page - 1) * size + 1}–{Math.min(page * size, all.length)} of {all.length}
      <Button onClick={turn(page - 1)} disabled={page === 1}>
        Previous
      </Button>
      <Button onClick={turn(page + 1)} disabled={page === pages}>
        Next
      </Button>
    </div>
  );
  return { rows: all.slice((page - 1) * size, page * size), pager };
}

interface TableProps<T> {
  /** Column headings. A leading # marks a numeric column. */
  heads: string[];
  rows: T[];
  empty: string;
  size?: number;
  parameter?: string;
  sorting?: Sorting;
  children: (row: T) => ComponentChildren;
}

function ColumnHead({ head, sorting }: { head: string; sorting?: Sorting }) {
  const sort = sorting?.(head);
  const text = head.replace("#", "");
  return (
    <th class={head.startsWith("#") ? "n" : undefined} aria-sort={sort?.order}>
      {sort ? (
        <button type="button" title={`Sort by ${text.toLowerCase()}`} onClick={sort.toggle}>
          {text}
        </button>
      ) : (
        text
      )}
    </th>
  );
}

export function Table<T>({ heads, rows: all, empty, size = 12, parameter, sorting, children }: TableProps<T>) {
  const { rows, pager } = usePage(all, size, parameter);
  if (!all.length) return <Empty>{empty}</Empty>;
  return (
    <>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: it scrolls on narrow screens, also by keyboard */}
      <div class="scroll" tabIndex={0}>
        <table>
          <thead>
            <tr>
              {heads.map((head) => (
                <ColumnHead key={head} head={head} sorting={sorting} />
              ))}
            </tr>
          </thead>
          <tbody>{rows.map(children)}</tbody>
        </table>
      </div>
      {pager}
    </>
  );
}

/** Always there, so that its coming moves nothing. */
export const Rank = ({ rank }: { rank?: () => void }) => (
  <Button look="plain" onClick={() => rank?.()} disabled={!rank}>
    Re-sort
  </Button>
);

export function Choice({
  label,
  options,
  value,
  set,
}: {
  label: string;
  options: Record<string, string>;
  value: string;
  set: (value: string) => void;
}) {
  return (
    <fieldset class="choice" aria-label={label}>
      {Object.entries(options).map(([key, text]) => (
        <button type="button" key={key} aria-pressed={key === value} onClick={() => set(key)}>
          {text}
        </button>
      ))}
    </fieldset>
  );
}

/** A checkbox whose state is a parameter of the address. It also applies what has been typed into the filter next to it. */
export const Switch = ({ parameter, children }: { parameter: string } & Children) => (
  <label class="check">
    <input
      type="checkbox"
      checked={!!useParams()[parameter]}
      onChange={({ currentTarget: box }) => {
        setParams({ [parameter]: box.checked ? 1 : undefined, page: undefined });
        box.closest(".tools")?.querySelector("form")?.requestSubmit();
      }}
    />
    {children}
  </label>
);

export function Form({ submit, look = "tools", children }: { submit: (fields: Record<string, string>) => void; look?: string } & Children) {
  return (
    <form
      class={look}
      onSubmit={(e) => {
        e.preventDefault();
        submit(Object.fromEntries([...new FormData(e.currentTarget)].map(([name, value]) => [name, String(value).trim()])));
      }}
    >
      {children}
    </form>
  );
}

interface FilterProps {
  fields: Record<string, string>;
  verb?: string;
  /** Set if the fields lead to another page, which needs its own entry in the browser's history. */
  navigates?: boolean;
}

/** Text fields that become parameters of the address. */
export function Filter({ fields, verb = "Filter", navigates }: FilterProps) {
  const { screen, params } = useStore(route);
  return (
    <Form submit={(values) => (navigates ? location.assign(link(screen, values)) : setParams({ ...values, page: undefined }))}>
      {Object.entries(fields).map(([name, label]) => (
        <input
          key={name + params[name]}
          name={name}
          aria-label={label}
          placeholder={label}
          size={label.length + 1}
          defaultValue={params[name]}
          autocomplete="off"
          autocapitalize="off"
          spellcheck={false}
        />
      ))}
      <Button>{verb}</Button>
    </Form>
  );
}

export function Dialog({ title, close, children }: { title: string; close: () => void } & Children) {
  const dialog = useRef<HTMLDialogElement>(null);
  const id = useId();
  useLayoutEffect(() => {
    const element = dialog.current;
    element?.showModal();
    return () => element?.close(); // gives the focus back
  }, []);
  return (
    <dialog ref={dialog} onCancel={close} aria-labelledby={id}>
      <header>
        <h2 id={id}>{title}</h2>
        <Button look="plain" onClick={close}>
          Close
        </Button>
      </header>
      <div class="stack">{children}</div>
    </dialog>
  );
}

interface DialogContent {
  title: string;
  children: (close: () => void) => ComponentChildren;
}

const OpenDialog = ({ of, close }: { of?: DialogContent; close: () => void }) =>
  of ? (
    <Dialog title={of.title} close={close}>
      {of.children(close)}
    </Dialog>
  ) : null;

const pageDialog = new Store<DialogContent | undefined>(undefined);

/** Shows the dialog of a detached Opener, until the user closes it or leaves the page. */
export function PageDialog() {
  const content = useStore(pageDialog);
  useLayoutEffect(() => () => pageDialog.set(undefined), []);
  // A slow save must not close a dialog that was opened later.
  return <OpenDialog of={content} close={() => pageDialog.value === content && pageDialog.set(undefined)} />;
}

interface OpenerProps extends Omit<ButtonProps, "children">, DialogContent {
  text: string;
  /** Keeps the dialog open if the button goes away, as it does when an alert ends or moves. */
  detached?: boolean;
}

/** A button with the dialog that it opens. The dialog keeps the props from the click, so a refresh can't point it at something else. */
export function Opener({ text, title, children, detached, ...button }: OpenerProps) {
  const [own, setOwn] = useState<DialogContent>();
  return (
    <>
      <Button {...button} onClick={() => (detached ? pageDialog.set({ title, children }) : setOwn({ title, children }))}>
        {text}
      </Button>
      <OpenDialog of={own} close={() => setOwn(undefined)} />
    </>
  );
}
