// Takes the documentation's screenshots from the demo shop. Run it with `make screenshots`.
import { spawn } from "node:child_process";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { browse, loaded, shell } from "./browser";

const pictures = [
  { name: "map", address: "edge", colorScheme: "light" },
  { name: "overview", address: "now", colorScheme: "dark" },
  { name: "rollout", address: "rollout?name=recommendations", colorScheme: "light" },
] as const;

async function linkOf(output: NodeJS.ReadableStream): Promise<string> {
  for await (const line of createInterface(output)) {
    const link = /http:\S+#key=\w+/.exec(line)?.[0];
    if (link) return link;
  }
  throw new Error("meshd dev exited before it printed a link to the web UI");
}

const demo = spawn("meshd", ["dev", "--demo"], { stdio: ["ignore", "pipe", "inherit"] });
try {
  const link = await linkOf(demo.stdout);
  demo.stdout.resume();
  console.log("Recording five minutes of traffic to fill the charts");
  await sleep(210_000);
  // The default guards would roll the flaky version back before the picture is taken.
  shell(
    `echo '{kind: rollout, name: recommendations, to: {version: v2}, steps: [50, 100], every: 1h, guards: ["p99<1s"]}' | meshctl apply -f -`,
  );
  await sleep(120_000);

  await browse(async (page) => {
    await page.goto(link);
    await page.getByRole("navigation").waitFor();
    const devtools = await page.context().newCDPSession(page); // for WebP, which is a fraction of the size of PNG
    for (const { name, address, colorScheme } of pictures) {
      await page.emulateMedia({ colorScheme });
      await page.goto(link.replace(/#.*/, `#/${address}`));
      await loaded(page);
      await page.locator(".sparkline:not(:has(path))").first().waitFor({ state: "detached" });
      const { data } = await devtools.send("Page.captureScreenshot", { format: "webp", quality: 92 });
      writeFileSync(`../../docs/images/ui-${name}.webp`, data, "base64");
    }
  });
} finally {
  demo.kill("SIGINT");
}
