// A served model's versions and its applications' calls, on the pages of its job and of the model.

import { FACTS, browser, ensure, looks, run, show } from "./browser.mjs";

const { link, model, job } = FACTS;

const chromium = await browser();
const { page, faults } = await chromium.open({ link });
await page.goto(link);
await page.locator("h1").waitFor();
await run({
  async "each served version has its score and its mean rating"() {
    for (const name of [`job/${model}/${job}`, "model/shop"]) {
      await show(page, name);
      await page.getByText("Passed the gate").waitFor();
      const first = await page.locator("tr", { hasText: "First weights" }).locator("td").allInnerTexts();
      ensure(first.slice(-4).map(Number).join() === "0.5,5,4,2.5", first);
      await page.getByText("Application (default)").waitFor();
      await looks(page, `feedback-${name.split("/")[0]}`);
    }
  },
  async "no page has reported an error"() {
    ensure(!faults.length, faults);
  },
});
await chromium.close();
