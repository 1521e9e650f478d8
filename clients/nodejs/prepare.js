// npm runs this before it packs this directory, and when it links it into a project.

import { execSync } from "node:child_process";
import { cpSync, existsSync } from "node:fs";

// A package cannot include files from outside its directory.
for (const path of ["proto/raftcache/v1", "LICENSE"]) cpSync(`../../${path}`, path, { recursive: true });

// `npm install PATH` only makes a link, and installs no dependencies for it.
if (process.env.npm_command !== "pack" && !existsSync("node_modules/@grpc/grpc-js")) {
  execSync("npm ci --prefix=. --global=false --omit=dev --ignore-scripts --no-audit --no-fund", { stdio: "inherit" });
}
