// ESLint's recommended rules, for .ci/lint. They are taken from ESLint itself, so that no further package is needed.

import { realpathSync } from "node:fs";
import { createRequire } from "node:module";

const { builtinRules } = createRequire(realpathSync(process.argv[1]))("eslint/use-at-your-own-risk");
const recommended = [...builtinRules].filter(([, rule]) => rule.meta.docs.recommended).map(([name]) => [name, "error"]);

// The global names depend on the platform, so tsc checks those.
export default [{ rules: { ...Object.fromEntries(recommended), "no-undef": "off" } }];
