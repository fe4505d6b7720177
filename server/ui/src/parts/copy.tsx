import { useRef, useState } from "preact/hooks";
import { hiddenHash } from "../gateways";
import type { Resource } from "../model";
import { useQuery } from "../query";
import { exported } from "../read";
import { Button, Choice, Loaded, Opener } from "./basics";

/** Text for a shell or a file, with a button that copies it. */
export function Code({ text }: { text: string }) {
  const [said, say] = useState("Copy");
  const block = useRef<HTMLPreElement>(null);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text.trimEnd()); // without the newline, pasting runs nothing
      say("Copied");
    } catch {
      if (block.current) getSelection()?.selectAllChildren(block.current);
      say("Ctrl-C");
    }
    setTimeout(() => say("Copy"), 2000);
  };
  return (
    <div class="code">
      <pre ref={block}>{text}</pre>
      <Button look="plain" onClick={copy}>
        <span aria-live="polite">{said}</span>
      </Button>
    </div>
  );
}

const formatNames = { meshctl: "meshctl", hcl: "HCL", terraform: "Terraform" };

/** The same change in several formats. */
export type Texts = Partial<Record<string, string>>;

export function Formats({ title, texts }: { title?: string; texts: Texts }) {
  const [chosen, setFormat] = useState("meshctl");
  const format = texts[chosen] ? chosen : "meshctl"; // a form's input can rule out a format
  const options = Object.entries(formatNames).filter(([key]) => texts[key]);
  return (
    <div class="formats">
      <div class="tools">
        {title && <span class="quiet">{options.length > 1 ? title : `${title} meshctl`}</span>}
        {options.length > 1 && <Choice label="Format" options={Object.fromEntries(options)} value={format} set={setFormat} />}
      </div>
      {texts[format]?.includes(hiddenHash) && (
        <p class="notice">
          Password hashes are hidden. Replace each <code>{hiddenHash}</code> before you apply this.
        </p>
      )}
      <Code text={texts[format] ?? ""} />
    </div>
  );
}

export function Exported({ resources }: { resources: Resource[] }) {
  const specs = resources.map(({ kind, spec }) => ({ kind, spec })); // a status changes all the time
  const query = useQuery(
    0,
    exported,
    specs,
    resources.every((r) => "revision" in r),
  );
  return <Loaded query={query}>{(texts) => <Formats texts={texts} />}</Loaded>;
}

export const CopyAs = ({ name, resources }: { name: string; resources: Resource[] }) => (
  <Opener look="plain" text="Copy as…" label={`Copy as… ${name}`} title={name}>
    {() => <Exported resources={resources} />}
  </Opener>
);
