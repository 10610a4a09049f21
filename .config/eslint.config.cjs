// Settings of ESLint, which .ci/lint-scripts runs.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { languageOptions: { sourceType: "commonjs", globals: globals.node } },
  {
    // The scripts of one page are concatenated, so they use each other's top-level names.
    files: ["chaos/src/**", "src/server/src/status/console/**"],
    languageOptions: { sourceType: "script" },
    rules: { "no-undef": "off", "no-unused-vars": ["error", { vars: "local" }] },
  },
];
