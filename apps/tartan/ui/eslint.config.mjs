import js from "@eslint/js";

const markup = ["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({
  property,
  message: "Names and labels must stay text: use html() from dom.js.",
}));

export default [
  js.configs.recommended,
  // tsc knows the browser's globals, and reports undefined names.
  { rules: { "no-undef": "off", eqeqeq: "error", "prefer-const": "error", "no-restricted-properties": ["error", ...markup] } },
];
