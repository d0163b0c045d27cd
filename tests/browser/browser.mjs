// A browser whose pages may ask for nothing beyond their node, and report no error.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { inspect } from "node:util";

// The packages lie in the target folder, not beside this file.
const packages = createRequire(`${process.env.BROWSER_PACKAGES}/`);
const { chromium } = packages("playwright-core");
const AXE = readFileSync(packages.resolve("axe-core/axe.min.js"), "utf8");

export const PATIENCE = Number(process.env.STARLING_TEST_PATIENCE ?? 1);
const IS_TIMED = "STARLING_TEST_TIMING" in process.env;
const DETAILS_DELAY_MS = 200;
export const FACTS = JSON.parse(process.env.FACTS ?? "{}");
/** Every page of the dashboard, about what the test has made. */
export const PAGES = [
  "now",
  "mesh",
  "jobs",
  `job/${FACTS.model}/${FACTS.job}`,
  "episodes",
  `episode/${FACTS.rollout}`,
  `group/${FACTS.rollout}`,
  "model",
  `model/${FACTS.model}`,
  `agents/${FACTS.model}`,
  "machine",
];

/** @param {unknown} holds @param {unknown[]} seen */
export function ensure(holds, ...seen) {
  if (!holds) throw new Error(`seen: ${inspect(seen, { depth: 6 })}`);
}

/** A limit of time that holds only on an idle machine, like `check_timing` in the Rust tests. */
export function checkTiming(holds, ...seen) {
  if (IS_TIMED) ensure(holds, ...seen);
  else if (!holds) console.error(`too slow, which counts only with STARLING_TEST_TIMING: ${inspect(seen)}`);
}

/** Delays what a page loads after its first drawing, so that a check that does not wait for it fails in every run. */
function delayDetails(delayMs) {
  const real = globalThis.fetch.bind(globalThis);
  globalThis.fetch = async (url, init) => {
    if (init?.method !== "POST") await new Promise((done) => setTimeout(done, delayMs));
    return real(url, init);
  };
}

/** Repeats `check` until it holds. Pages follow a mesh whose leadership moves to the server that has measured itself faster. */
export async function eventually(check, limitMs = 5000) {
  const end = Date.now() + limitMs * PATIENCE;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > end) throw error;
      await new Promise((done) => setTimeout(done, 100));
    }
  }
}

/** `PAGE_FILES`, the folder `web` of the sources, stands in for the binary's files: no build after each change. */
async function fresh(route) {
  const name = new URL(route.request().url()).pathname.replace("/dashboard/", "");
  await route.fulfill({
    path: `${process.env.PAGE_FILES}/${name}`,
    headers: { "content-security-policy": "default-src 'self'", "content-type": TYPES[name.split(".").pop()] },
  });
}
const TYPES = {
  js: "text/javascript; charset=utf-8",
  css: "text/css; charset=utf-8",
  svg: "image/svg+xml",
};

/** The browser, and what it gives back at the end. */
export async function browser() {
  // Chromium would otherwise contact its update servers.
  const loopbackOnly = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.*"];
  const started = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--no-sandbox", ...loopbackOnly] });
  return {
    /** A window of its own for the node of `link`, with its own cookies. `expected` are errors that the test causes. */
    async open({ link = FACTS.link, width = 1280, dark = false, expected = [] } = {}) {
      const context = await started.newContext({
        viewport: { width, height: 900 },
        colorScheme: dark ? "dark" : "light",
        reducedMotion: "reduce",
      });
      context.setDefaultTimeout(20_000 * PATIENCE);
      if (!IS_TIMED) await context.addInitScript(delayDetails, DETAILS_DELAY_MS);
      const page = await context.newPage();
      if (process.env.PAGE_FILES) await context.route(/\/dashboard\/.*\.(js|css|svg)$/, fresh);
      const faults = [];
      const isExpected = (text) => expected.some((part) => text.includes(part));
      page.on("pageerror", (error) => faults.push(error.stack));
      page.on("console", (said) => {
        if (["error", "warning"].includes(said.type()) && !isExpected(said.text())) faults.push(said.text());
      });
      page.on("request", (request) => {
        const url = new URL(request.url());
        const isOwn = url.origin === new URL(link).origin || ["data:", "blob:"].includes(url.protocol);
        if (!isOwn) faults.push(`a request to ${url}`);
      });
      return { page, faults, context };
    },
    close: () => started.close(),
  };
}

/** Shows a page of the dashboard, and waits until it has its data. */
export async function show(page, name) {
  await page.evaluate((hash) => {
    location.hash = hash;
  }, `#/${name}`);
  await page.locator(`main[data-page="${name}"] h1`).waitFor();
}

/** Waits for what the open page loads after its first drawing. */
export async function loaded(page) {
  // The previews of tasks have no placeholder to wait for.
  await page.waitForTimeout(DETAILS_DELAY_MS + 200);
  await page.waitForFunction(() => !/Reading[a-z ]* …/.test(document.querySelector("main").textContent));
}

/** Puts into `found` what a screen reader, or a reader who needs contrast, would stumble over. */
export async function barriers(page, name, found) {
  await page.evaluate(AXE);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  for (const { id, nodes } of violations) {
    const where = nodes.slice(0, 3).map((node) => node.target.join(" "));
    found[id] ??= `on ${name}: ${where}: ${nodes[0].failureSummary}`;
  }
}

/** A picture, for people: `SHOTS` is a folder. */
export async function picture(page, name) {
  const folder = process.env.SHOTS;
  const file = name.replace(/\/[0-9a-f]{32,}/, "").replaceAll("/", "_");
  if (folder) await page.screenshot({ path: `${folder}/${file}.png`, fullPage: true });
}

/** Looks at the open page on a telephone, in the dark and as usual: it fits, and shows no value that it lacks. */
export async function looks(page, name) {
  for (const [width, colorScheme] of [
    [400, "light"],
    [1280, "dark"],
    [1280, "light"],
  ]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    // Charts follow their frame a moment later.
    await page
      .waitForFunction(() => document.documentElement.scrollWidth <= innerWidth, null, { timeout: 3000 * PATIENCE })
      .catch(async () => ensure(false, name, `wider than ${width} pixels`, await page.locator("main").innerText()));
    await picture(page, `${width}-${colorScheme}-${name}`);
  }
  const text = await page.locator("main").innerText();
  ensure((await page.locator("main h1").count()) === 1 && !/\b(undefined|NaN)\b|\[object/.test(text), name, text);
}

/** Runs checks one after the other, and prints a line for each. */
export async function run(checks) {
  for (const [check, work] of Object.entries(checks)) {
    const begun = Date.now();
    let error = null;
    try {
      await work();
    } catch (thrown) {
      error = thrown.stack ?? String(thrown);
    }
    console.log(JSON.stringify({ check, seconds: (Date.now() - begun) / 1000, error }));
    if (error) process.exitCode = 1;
  }
}
