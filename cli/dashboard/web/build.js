// Bundles src/ into the directory given as the argument, with the licences of the packages that the bundle contains.

import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { build } from "esbuild";

const [outdir, policy] = process.argv.slice(2);
const allowed = readFileSync(policy, "utf8").match(/^allow = \[([^\]]*)\]/m)[1];
const { packages } = JSON.parse(readFileSync("package-lock.json", "utf8"));

for (const [path, { license = "", resolved }] of Object.entries(packages)) {
  if (!license.split(" OR ").some((name) => allowed.includes(`"${name}"`))) {
    throw new Error(`${path}: deny.toml does not allow the licence "${license}"`);
  }
  if (resolved && !resolved.startsWith("https://registry.npmjs.org/")) {
    throw new Error(`${path}: ${resolved} is not in the public npm registry`);
  }
}

const notice = "/*! Contains third-party code under the licences in licenses.txt. */";
const { metafile } = await build({
  entryPoints: ["src/app.tsx", "src/app.css"],
  outdir,
  bundle: true,
  minify: true,
  format: "esm",
  target: "es2023",
  legalComments: "none",
  banner: { js: notice, css: notice },
  metafile: true,
});

const bundled = new Set(Object.keys(metafile.inputs).flatMap((path) => path.match(/^node_modules\/(@[^/]+\/)?[^/]+/)?.[0] ?? []));
const licenses = [...bundled].sort().map((path) => {
  const file = readdirSync(path).find((name) => /^licen[cs]e/i.test(name));
  return `${path.replace("node_modules/", "")} ${packages[path].version}\n\n${readFileSync(`${path}/${file}`, "utf8").trim()}\n`;
});
writeFileSync(`${outdir}/licenses.txt`, licenses.join("\n----\n\n"));
