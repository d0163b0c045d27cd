// Elements from descriptions. What people, models and agents wrote becomes text nodes and attributes, never markup.

/**
 * @typedef {string | number | boolean | null | undefined | Made | Child[]} Child
 * @typedef {{ tag: string, props: Record<string, any>, children: (string | Made)[] }} Made
 * @typedef {{ create: (element: any) => void, update: (element: any) => void }} Own  what fills an element by itself
 */

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "g", "path", "line", "circle", "rect", "text", "polyline", "title"]);

/** The description behind each element. @type {WeakMap<Node, Made>} */
const made = new WeakMap();

/**
 * Describes an element. Of its children, nothing is left of `null`, `undefined`, `true` and `false`. `key` tells it from
 * its neighbours, `own` fills it, `created` is told of the element when it is made.
 * @param {string} tag
 * @param {Record<string, any> | null} [props]
 * @param {Child[]} children
 * @returns {Made}
 */
export function h(tag, props, ...children) {
  /** @type {(string | Made)[]} */
  const flat = [];
  /** @param {Child} child */
  const add = (child) => {
    if (Array.isArray(child)) child.forEach(add);
    else if (child !== null && child !== undefined && typeof child !== "boolean") {
      flat.push(typeof child === "object" ? child : String(child));
    }
  };
  children.forEach(add);
  return { tag, props: props ?? {}, children: flat };
}

/**
 * Makes `children` the content of `parent`. Elements that stay keep their focus, place and selection.
 * @param {Element} parent
 * @param {(string | Made)[]} children
 */
export function render(parent, children) {
  /** @type {ChildNode | null} */
  let at = parent.firstChild;
  /** @type {Map<unknown, ChildNode> | undefined} */
  let keyed;
  for (const child of children) {
    if (typeof child === "string") {
      if (at instanceof Text) {
        if (at.data !== child) at.data = child;
        at = at.nextSibling;
      } else {
        parent.insertBefore(document.createTextNode(child), at);
      }
      continue;
    }
    /** @type {ChildNode | null | undefined} */
    let element = at;
    if (!fits(element, child)) {
      keyed ??= byKey(at);
      element = child.props.key === undefined ? undefined : keyed.get(child.props.key);
      keyed.delete(child.props.key);
      if (!fits(element, child)) element = create(child, parent);
      parent.insertBefore(/** @type {ChildNode} */ (element), at);
    } else {
      at = /** @type {ChildNode} */ (at).nextSibling;
    }
    update(/** @type {Element} */ (element), child);
  }
  while (at) {
    const gone = at;
    at = at.nextSibling;
    gone.remove();
  }
}

/** @param {ChildNode | null | undefined} node @param {Made} child */
function fits(node, child) {
  const old = node && made.get(node);
  return !!old && old.tag === child.tag && old.props.key === child.props.key;
}

/** @param {ChildNode | null} from */
function byKey(from) {
  /** @type {Map<unknown, ChildNode>} */
  const found = new Map();
  for (let node = from; node; node = node.nextSibling) {
    const key = made.get(node)?.props.key;
    if (key !== undefined) found.set(key, node);
  }
  return found;
}

/** @param {Made} child @param {Element} parent */
function create(child, parent) {
  const isSvg = SVG_TAGS.has(child.tag) && (child.tag === "svg" || parent.namespaceURI === SVG);
  const element = isSvg ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
  made.set(element, { tag: child.tag, props: { key: child.props.key }, children: [] });
  child.props.own?.create(element);
  child.props.created?.(element);
  return element;
}

/** @param {Element} element @param {Made} child */
function update(element, child) {
  const old = /** @type {Made} */ (made.get(element)).props;
  for (const [name, value] of Object.entries(child.props)) {
    if (old[name] !== value) set(element, name, value);
  }
  for (const name of Object.keys(old)) {
    if (!(name in child.props)) set(element, name, undefined);
  }
  made.set(element, child);
  if (child.props.own) child.props.own.update(element);
  else render(element, child.children);
}

/** @param {any} element @param {string} name @param {any} value */
function set(element, name, value) {
  if (name === "key" || name === "own" || name === "created") return;
  if (name.startsWith("on")) element[name] = value ?? null;
  else if (name === "value" || name === "checked") {
    if (element[name] !== value) element[name] = value ?? "";
  } else if (value === undefined || value === null || value === false) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? "" : String(value));
}
