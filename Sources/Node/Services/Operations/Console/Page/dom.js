// A minimal virtual DOM. Views describe the page with `h`, and `patch` changes the document to match, so that focus,
// selection and scroll positions survive an update.
//
// Data can only become text or the value of an attribute. Nothing here parses markup.

class Description {
  constructor(selector, props, children) {
    Object.assign(this, { selector, props, children });
  }
}

const SVG_TAGS = new Set(["svg", "g", "path", "line", "circle", "text"]);

/**
 * Describes an element. `selector` is a tag with optional classes, such as "td.number".
 *
 * `props` has attributes, handlers such as `onclick`, a `style` object, more classes in `class`, and a `key` that
 * identifies the element among its siblings. For a form field, `value` sets the content only when it changes.
 * `onvisible` receives the element and whether it is in the viewport, whenever that changes.
 * Null and false children are left out, and other values become text.
 */
export const h = (selector, props, ...children) => new Description(selector, props, children);

const viewport = new IntersectionObserver((changes) => changes.forEach(({ target, isIntersecting }) => target.onvisible?.(target, isIntersecting)));

function setProp(element, name, value, selector) {
  if (name === "onvisible") viewport.observe(element);
  if (name.startsWith("on")) element[name] = value;
  else if (name === "value") element.value = value ?? "";
  else if (name === "style") for (const property in value) element.style.setProperty(property, value[property]);
  else if (name === "class") element.setAttribute(name, [...selector.split(".").slice(1), value || ""].join(" "));
  else if (value == null || value === false) element.removeAttribute(name);
  else if (name !== "key") element.setAttribute(name, value === true ? "" : value);
}

function create(child) {
  if (typeof child === "string") return document.createTextNode(child);
  const [tag, ...classes] = child.selector.split(".");
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  element.classList.add(...classes);
  return element;
}

function update(node, child) {
  if (typeof child === "string") {
    if (node.data !== child) node.data = child;
    return;
  }
  // The children come first, because the value of a `select` needs its options.
  patch(node, child.children);
  const old = node.appliedProps ?? {};
  for (const name in { ...old, ...child.props }) {
    if (old[name] !== child.props[name]) setProp(node, name, child.props[name], child.selector);
  }
  node.appliedProps = child.props;
}

/** Makes the children of `parent` match `children`. */
export function patch(parent, children) {
  const [wanted, occurrences] = [new Map(), new Map()];
  for (const given of [children].flat(Infinity)) {
    if (given == null || given === false) continue;
    const child = given instanceof Description ? given : typeof given === "object" ? JSON.stringify(given) : String(given);
    const name = typeof child === "string" ? "" : `${child.selector} ${child.props.key ?? ""}`;
    occurrences.set(name, (occurrences.get(name) ?? 0) + 1);
    wanted.set(`${occurrences.get(name)} ${name}`, child);
  }
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    if (wanted.has(node.identity)) kept.set(node.identity, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [identity, child] of wanted) {
    const node = kept.get(identity) ?? Object.assign(create(child), { identity });
    update(node, child);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}
