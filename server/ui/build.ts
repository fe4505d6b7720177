// Builds src into dist. With --check, it writes nothing and fails if dist is out of date.
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { build } from "esbuild";

/** Returns the license of every runtime dependency, including indirect ones. */
function licenses() {
  const packages: Record<string, { version: string; dev?: boolean }> = JSON.parse(readFileSync("package-lock.json", "utf8")).packages;
  const notices = Object.entries(packages)
    .filter(([dir, { dev }]) => dir && !dev)
    .map(([dir, { version }]) => `${dir.replace(/.*node_modules\//, "")} ${version}\n\n${readFileSync(`${dir}/LICENSE`, "utf8").trim()}\n`);
  return ["The meshd web UI includes the following open source software.\n", ...notices].join(`\n${"-".repeat(80)}\n`);
}

const { outputFiles } = await build({
  entryPoints: ["src/app.tsx", "src/app.css", "src/index.html", "src/icon.svg"],
  loader: { ".html": "copy", ".svg": "copy" },
  banner: { js: "/*! Built from server/ui/src. See licenses.txt for third-party licenses. */" },
  legalComments: "none",
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox120", "safari17.5"],
  write: false,
});
const built = new Map(outputFiles.map((file) => [basename(file.path), file.text])).set("licenses.txt", licenses());

if (process.argv.includes("--check")) {
  const committed = new Map(readdirSync("dist").map((name) => [name, readFileSync(`dist/${name}`, "utf8")]));
  for (const name of new Set([...built.keys(), ...committed.keys()])) {
    if (built.get(name) !== committed.get(name)) {
      console.error(`dist/${name} is out of date: run npm run build, and commit the result`);
      process.exitCode = 1;
    }
  }
} else {
  for (const [name, text] of built) writeFileSync(`dist/${name}`, text);
}
