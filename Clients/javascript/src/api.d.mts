// Gives the modules' JSDoc comments the public types as `API.Name`, so that `tsc` checks the code against hypha.d.mts.
export * from "../hypha.mjs";
export as namespace API;
