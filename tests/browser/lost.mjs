// Open pages while nodes are lost and come back. The test tells each event on standard input.

import { createInterface } from "node:readline";
import { FACTS, PAGES, browser, ensure, looks, show } from "./browser.mjs";

const chromium = await browser();
const windows = [];
for (const name of PAGES) {
  const { page, faults } = await chromium.open({ expected: ["ERR_"] });
  await page.goto(FACTS.link);
  await page.locator("h1").waitFor();
  await show(page, name);
  windows.push({ name, page, faults });
}
const { page } = windows[0];
console.log("open");
for await (const line of createInterface({ input: process.stdin })) {
  // `TEXT` must appear, and `!TEXT` must go, on the first page.
  const [name, text] = line.split("\t");
  const begun = Date.now();
  const found = page.locator("main").getByText(text.replace(/^!/, "")).first();
  try {
    await found.waitFor({ state: text.startsWith("!") ? "hidden" : "visible" });
    const took = Date.now() - begun;
    for (const open of windows) {
      if (name.endsWith("killed")) await looks(open.page, `${name}-${open.name}`);
      ensure(!open.faults.length, open.name, open.faults);
    }
    console.log(String(took));
  } catch (error) {
    console.log(`${error.stack}\nThe page says: ${await page.locator("main").innerText()}`.replaceAll("\n", "\t"));
  }
}
await chromium.close();
