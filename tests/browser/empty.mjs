// Each page of a node that has just begun: no peer, no model, no job, no episode.

import { FACTS, PAGES, browser, ensure, looks, run, show } from "./browser.mjs";

const chromium = await browser();
const { page, faults } = await chromium.open({ expected: ["404"] });
await page.goto(FACTS.link);
await page.locator("h1").waitFor();

await run({
  async "each page says that there is nothing yet"() {
    for (const name of [...PAGES, "agents"]) {
      await show(page, name);
      await looks(page, `empty-${name}`);
    }
    ensure(!faults.length, faults);
  },
});
await chromium.close();
