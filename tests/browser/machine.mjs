// A laptop on its battery, and links whose time is over.

import { writeFileSync } from "node:fs";
import { FACTS, browser, ensure, looks, run, show } from "./browser.mjs";

const { link, expired, expiring, sensors } = FACTS;
const SIGN_IN = "You need a sign-in link";
const chromium = await browser();
const reader = await chromium.open({ expected: ["401"] });
await reader.page.goto(expiring);
await reader.page.locator("main[data-page] h1").waitFor();

await run({
  async "a pause for the battery is named, and ends with it"() {
    const { page, faults } = await chromium.open();
    await page.goto(link);
    await page.locator("h1").waitFor();
    await show(page, "machine");
    await page.getByText("This machine is paused").waitFor();
    await page.getByText("The machine is on battery").waitFor();
    await looks(page, "battery");
    writeFileSync(sensors, JSON.stringify({ is_on_battery: false, quiet_time_s: 0 }));
    await page.getByText("This machine works for the mesh").waitFor();
    ensure(!faults.length, faults);
  },
  async "an expired link opens nothing"() {
    const { page } = await chromium.open({ expected: ["401"] });
    await page.goto(expired);
    await page.getByText(SIGN_IN).waitFor();
  },
  async "an open page closes when its link expires"() {
    await reader.page.getByText(SIGN_IN).waitFor({ timeout: 60_000 });
  },
});
await chromium.close();
