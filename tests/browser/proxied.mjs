// The dashboard behind a proxy that serves it below a path and replaces `Host`, as nginx does by default.

import { createServer, request } from "node:http";
import { FACTS, browser, ensure, run, show } from "./browser.mjs";

const PREFIX = "/proxy/10086";
const node = new URL(FACTS.link);
/** Browsers send `Sec-Fetch-Site` only over HTTPS and to localhost. */
let isPlainHttp = false;

const proxy = createServer((asked, answer) => {
  if (!asked.url.startsWith(`${PREFIX}/`)) return answer.writeHead(404).end();
  const headers = { ...asked.headers, host: node.host };
  if (isPlainHttp) delete headers["sec-fetch-site"];
  const passed = request(`${node.origin}${asked.url.slice(PREFIX.length)}`, { method: asked.method, headers });
  passed.on("response", (response) => response.pipe(answer.writeHead(response.statusCode, response.headers)));
  passed.on("error", () => answer.destroy());
  answer.on("close", () => passed.destroy());
  asked.pipe(passed);
});
await new Promise((done) => proxy.listen(0, "127.0.0.1", done));
const dashboard = `http://127.0.0.1:${proxy.address().port}${PREFIX}/dashboard`;
const chromium = await browser();

await run({
  async "a link opens the dashboard below the proxy's path, with or without a final slash"() {
    for (const link of [`${dashboard}${node.hash}`, `${dashboard}/${node.hash}`]) {
      const { page, faults, context } = await chromium.open({ link });
      await page.goto(link);
      await page.locator('main[data-page="now"] h1').waitFor();
      await page.reload();
      await show(page, "mesh");
      const cookies = await context.cookies();
      ensure(cookies.length === 1 && cookies[0].path === `${PREFIX}/dashboard`, cookies);
      ensure(!faults.length, faults);
      await context.close();
    }
  },
  async "over plain HTTP the refusal names the header and the option"() {
    isPlainHttp = true;
    const { page } = await chromium.open({ link: dashboard, expected: ["401"] });
    await page.goto(`${dashboard}${node.hash}`);
    await page.getByText(/but the Host 127\.0\.0\.1.*--cors/).waitFor();
  },
});
await chromium.close();
proxy.close();
proxy.closeAllConnections();
