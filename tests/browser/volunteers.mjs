// The volunteer of a job that has lost its leader and was resumed.

import { FACTS, browser, ensure, eventually, looks, run, show } from "./browser.mjs";

const { link, model, job, given } = FACTS;
const chromium = await browser();
const { page, faults } = await chromium.open();
await page.goto(link);
await page.locator("h1").waitFor();

await run({
  async "a volunteer has its tokens of the whole job"() {
    await show(page, `job/${model}/${job}`);
    await eventually(async () => {
      const [, name, state, tokens] = await page.getByRole("table", { name: "volunteers" }).getByRole("cell").allTextContents();
      ensure(name === "helper" && !state.includes("trial") && tokens === given.toLocaleString("en"), name, state, tokens, given);
    });
    await looks(page, "volunteers");
    ensure(!faults.length, faults);
  },
});
await chromium.close();
