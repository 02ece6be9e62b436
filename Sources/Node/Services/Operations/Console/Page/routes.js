// The page's addresses: `#/SECTION/ID…?QUERY`. They are in the fragment, so the same one works at every node.

function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** The current address, as its `section`, its further `segments` and its `query`. */
export function currentRoute() {
  const [, path = "", query = ""] = location.hash.match(/^#\/([^?]*)\??(.*)$/) ?? [];
  const [section, ...segments] = path.split("/").map(decode);
  return { section, segments: segments.filter(Boolean), query: Object.fromEntries(new URLSearchParams(query)) };
}

/** The address of an object, such as `href(["executions", id], { step })`. Null and empty parameters are left out. */
export function href(segments, query = {}) {
  const parameters = String(new URLSearchParams(Object.entries(query).filter(([, value]) => (value ?? "") !== "")));
  return `#/${segments.map((segment) => encodeURIComponent(String(segment).toWellFormed())).join("/")}${parameters && `?${parameters}`}`;
}

/** The current address with some parameters changed. */
export function hrefWith(changes) {
  const { section, segments, query } = currentRoute();
  return href([section, ...segments], { ...query, ...changes });
}

export function go(address) {
  location.hash = address;
}
