// Builds src into dist. With --check it writes nothing, and fails unless dist is what src gives.
import { readdirSync, readFileSync } from "node:fs";
import { basename } from "node:path";
import { build } from "esbuild";

const check = process.argv.includes("--check");
const { outputFiles = [] } = await build({
  entryPoints: ["src/app.tsx", "src/app.css", "src/index.html", "src/icon.svg"],
  loader: { ".html": "copy", ".svg": "copy" },
  banner: { js: `/*! Built from server/ui/src. Contains Preact:\n${readFileSync("node_modules/preact/LICENSE", "utf8")}*/` },
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox120", "safari17.5"],
  write: !check,
});

if (check) {
  const built = new Map(outputFiles.map((file) => [basename(file.path), file.text]));
  const committed = new Map(readdirSync("dist").map((name) => [name, readFileSync(`dist/${name}`, "utf8")]));
  for (const name of new Set([...built.keys(), ...committed.keys()])) {
    if (built.get(name) !== committed.get(name)) {
      console.error(`dist/${name} is not what src gives: run npm run build, and commit the result`);
      process.exitCode = 1;
    }
  }
}
