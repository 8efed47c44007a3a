// Bundles the client and its event parser into one ES module: dist/millrace.js, or the file that the argument names.
// The helper for tests needs Node, so it is a second module in the same directory.

import { readFile } from "node:fs/promises";
import path from "node:path";
import { build } from "esbuild";

const licence = await readFile(new URL("node_modules/eventsource-parser/LICENSE", import.meta.url), "utf8");
const outfile = process.argv[2] ?? "dist/millrace.js";
const common = { absWorkingDir: import.meta.dirname, bundle: true, format: "esm", target: "es2024" };
await build({
  ...common,
  entryPoints: ["src/index.ts"],
  outfile,
  banner: { js: `/*! The Millrace client (MIT OR Apache-2.0). It contains eventsource-parser:\n\n${licence}*/` },
});

// With a second copy of the client, `instanceof` would not recognize the errors of the helper's basins.
const client = { path: `./${path.basename(outfile)}`, external: true };
await build({
  ...common,
  entryPoints: ["src/testing.ts"],
  outfile: path.join(path.dirname(outfile), "testing.js"),
  platform: "node",
  plugins: [{ name: "client", setup: (build) => build.onResolve({ filter: /^\.\/index\.js$/ }, () => client) }],
});
