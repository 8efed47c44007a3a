// Bundles the console into dist/, which is committed, so that building the server does not need Node.
// With --check, writes nothing and fails if dist/ differs from the sources.

import { mkdir, readFile, readdir, rm, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { build } from "esbuild";

const root = import.meta.dirname;
const dist = join(root, "dist");
const read = (...path) => readFile(join(root, ...path));

/** Returns the licence of every package in the bundle. */
async function licences() {
  const { dependencies } = JSON.parse(await read("package.json"));
  const sections = Object.entries(dependencies).map(async ([name, version]) => {
    const licence = await read("node_modules", name, "LICENSE");
    return `${name} ${version}\n\n${licence.toString().trim()}\n`;
  });
  const introduction = "The Millrace console includes the following software.\n";
  return [introduction, ...(await Promise.all(sections))].join(`\n${"-".repeat(80)}\n`);
}

/** Returns the contents of dist/ by file name. server/s2/src/http/console.rs lists the same names. */
async function bundle() {
  const { outputFiles } = await build({
    absWorkingDir: root,
    entryPoints: [
      { in: "src/main.tsx", out: "console" },
      { in: "src/styles/index.css", out: "console" },
    ],
    outdir: dist,
    bundle: true,
    minify: true,
    target: ["chrome123", "firefox120", "safari17.5"],
    external: ["/console/assets/*"],
    legalComments: "none",
    banner: { js: "/* Generated from server/console/src. See licences.txt for the included software. */" },
    write: false,
  });
  return new Map([
    ...outputFiles.map((file) => [basename(file.path), Buffer.from(file.contents)]),
    ["index.html", await read("src/index.html")],
    ["icon.svg", await read("src/icon.svg")],
    ["inter.woff2", await read("node_modules/@fontsource-variable/inter/files/inter-latin-wght-normal.woff2")],
    ["licences.txt", Buffer.from(await licences())],
  ]);
}

const files = await bundle();
if (process.argv.includes("--check")) {
  for (const name of new Set([...files.keys(), ...(await readdir(dist))])) {
    const committed = await read("dist", name).catch(() => undefined);
    if (committed && files.get(name)?.equals(committed)) continue;
    console.error(`server/console/dist/${name} is out of date; run \`npm run build\` in server/console`);
    process.exitCode = 1;
  }
} else {
  await rm(dist, { recursive: true, force: true });
  await mkdir(dist);
  for (const [name, contents] of files) await writeFile(join(dist, name), contents);
}
