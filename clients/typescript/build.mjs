// Bundles the client and its event parser into one ES module: dist/millrace.js, or the file that the argument names.

import { readFile } from "node:fs/promises";
import { build } from "esbuild";

const licence = await readFile(new URL("node_modules/eventsource-parser/LICENSE", import.meta.url), "utf8");
await build({
  absWorkingDir: import.meta.dirname,
  entryPoints: ["src/index.ts"],
  outfile: process.argv[2] ?? "dist/millrace.js",
  bundle: true,
  format: "esm",
  target: "es2023",
  banner: { js: `/*! The Millrace client (MIT OR Apache-2.0). It contains eventsource-parser:\n\n${licence}*/` },
});
