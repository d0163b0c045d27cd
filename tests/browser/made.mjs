// Pages of made-up answers: markup wherever strangers may write, and a mesh of a thousand nodes and jobs.

import { FACTS, PAGES, browser, checkTiming, ensure, eventually, loaded, looks, picture, run, show } from "./browser.mjs";

const { link } = FACTS;
const MARKUP = '<img src=x onerror="globalThis.hacked=1"><script>globalThis.hacked=1</script>';

/** Put before the page's own scripts: its requests go through `change`, which gets the path and the answer. */
function through({ source, args }) {
  const change = new Function("path", "answer", "args", source);
  const real = globalThis.fetch.bind(globalThis);
  const ask = async (path, headers) => {
    const answer = await real(`/dashboard/data/${path}`, { headers });
    return answer.ok ? { data: change(path, await answer.json(), args) } : { error: (await answer.json()).error };
  };
  globalThis.fetch = async (url, init = {}) => {
    const path = String(url).split("/dashboard/")[1];
    if (path.startsWith("data/") && init.method !== "POST") {
      const answer = await real(url, init);
      const changed = change(path.slice(5), await answer.json(), args);
      return new Response(JSON.stringify(changed), { status: changed.error ? answer.status : 200 });
    }
    if (path.startsWith("tokens/")) {
      const answer = await (await real(url, init)).json();
      return new Response(JSON.stringify(change("tokens", answer, args)));
    }
    if (path !== "watch") return real(url, init);
    const { paths } = JSON.parse(init.body);
    const told = await Promise.all(paths.map(async (p) => ({ path: p, steps: [[[], await ask(p, init.headers)]] })));
    const body = new ReadableStream({
      start(stream) {
        globalThis.tell = (lines) =>
          stream.enqueue(new TextEncoder().encode(lines.map((l) => `${JSON.stringify(l)}\n`).join("")));
        globalThis.tell(told);
        setInterval(() => stream.enqueue(new TextEncoder().encode("\n")), 1000);
      },
    });
    return new Response(body);
  };
}

/** Adds the markup to every text and every name that nodes did not make up themselves. */
const WITH_MARKUP = `
  const own = new Set(["id", "job", "model", "node", "leader", "tone", "reason", "standing", "role", "purpose", "phase",
    "finish", "bundle", "peer", "line", "intake", "end", "by", "gateway", "episode", "self", "level", "set", "group", "submissions"]);
  const named = new Set(["reward", "scores", "metrics", "judges", "fork_causes", "aborted"]);
  const mark = (value, key) => {
    if (typeof value === "string") return own.has(key) && !(key === "id" && value.length < 32) ? value : value + args;
    if (Array.isArray(value)) return value.map((item) => mark(item, key));
    if (value === null || typeof value !== "object") return value;
    return Object.fromEntries(Object.entries(value).map(([name, item]) => {
      const known = /^[a-z_0-9]+$/.test(name) && key === "metrics" && typeof item !== "string";
      return [named.has(key) && !known ? name + args : name, mark(item, name)];
    }));
  };
  if (path.startsWith("agents") && !answer.bundles.length) {
    const by = answer.deployers[0];
    const newest_failure = { node: by, cause: "Traceback" };
    answer.bundles = [{ bundle: by, name: "solver", len_bytes: 9, by, at: 0, standing: "current", ended: 9, failed: 9, reward: 0, newest_failure }];
  }
  return mark(answer, "");
`;

/** A thousand nodes and jobs like the first of each. The `f` keeps a number from being found across the seam of two. */
const MANY = `
  const id = (i) => "f" + i.toString(16).padStart(7, "0");
  const many = (list, change) => Array.from({ length: 1000 }, (_, i) => change(structuredClone(list[i % list.length]), i));
  if (answer.nodes) answer.nodes = many(answer.nodes, (n, i) => {
    n.self = i === 0;
    n.record.node = id(i) + n.record.node.slice(8);
    return n;
  });
  if (answer.jobs && path.startsWith("jobs")) answer.jobs = many(answer.jobs, (j, i) => {
    const job = id(i) + j.job.slice(8);
    return { ...j, job, submissions: [job], name: "job-" + i };
  });
  if (answer.members) answer.members = many(answer.members, (m, i) => id(i) + m.slice(8));
  return answer;
`;

/** Ten jobs of four steps, each with its number as its reward. Job 9 forks a resume of job 1, and the others job 0 after step 2. */
const FORKS = `
  const id = (i) => String(i).repeat(32);
  const first = (i) => (i === 0 ? 0 : i === 9 ? 6 : 2);
  if (path.startsWith("jobs")) answer.jobs = [...Array(10).keys()].map((i) => ({
    ...answer.jobs[0], job: id(i), submissions: i === 1 ? [id(1), id("a")] : [id(i)], name: "job-" + i, submitted: i,
    end: "finished", first_step: first(i), steps: first(i) + 4, resumes: i === 0 ? null : { job: id(i === 9 ? "a" : 0), steps: first(i) },
  }));
  if (path.startsWith("steps")) {
    const i = Number(path.at(-1));
    const metrics = { reward: { sums: i } };
    return { steps: [1, 2, 3, 4].map((n) => ({ job: id(i), step: first(i) + n, version: 10 * i + n, metrics })) };
  }
  return answer;
`;

const chromium = await browser();

await run({
  async "what strangers wrote stays text"() {
    const { page, faults, context } = await chromium.open();
    await context.addInitScript(through, { source: WITH_MARKUP, args: MARKUP });
    await page.goto(link);
    await page.locator("h1").waitFor();
    for (const name of PAGES) {
      await show(page, name);
      await loaded(page);
      await picture(page, `markup-${name}`);
      if (name !== "model") await page.locator("main", { hasText: "<img src=x" }).waitFor();
      const seen = await page.evaluate(() => ({
        hacked: globalThis.hacked,
        made: document.querySelectorAll("#page img[src=x], #page script").length,
        text: document.querySelector("main")?.textContent?.includes("<img src=x"),
      }));
      // The list of models has nothing but names that nodes have checked.
      ensure(seen.hacked === undefined && seen.made === 0 && (seen.text || name === "model"), name, seen);
    }
    ensure(!faults.length, faults);
    await context.close();
  },
  async "a truncated completion is named, and a curve of two steps claims no mean of nine"() {
    const { page, faults, context } = await chromium.open({ link: FACTS.third });
    const source = `
      for (const turn of answer.rollout?.turns ?? []) turn.finish = "length";
      if (Array.isArray(answer.steps)) answer.steps = answer.steps.filter((step) => step.step <= 2);
      return answer;`;
    await context.addInitScript(through, { source, args: null });
    await page.goto(FACTS.third);
    await page.locator("h1").waitFor();
    await show(page, `episode/${FACTS.rollout}`);
    await page.getByText("truncated by max_tokens").waitFor();
    await page.getByText("model (truncated)").first().waitFor();
    await show(page, `job/${FACTS.model}/${FACTS.job}`);
    await page.getByText("Each point is the mean reward of one step.").waitFor();
    ensure(!faults.length, faults);
    await context.close();
  },
  async "a chart compares eight jobs, and a fork's fork continues both its ancestors"() {
    const { page, faults, context } = await chromium.open({ expected: ["404"] });
    await context.addInitScript(through, { source: FORKS, args: null });
    await page.goto(FACTS.fourth);
    await page.locator("h1").waitFor();
    await show(page, `job/${FACTS.model}/${"9".repeat(32)}`);
    const shows = (curves) =>
      eventually(async () => {
        const said = await page.getByRole("img", { name: /^Reward in training/ }).getAttribute("aria-label");
        ensure(said.endsWith(`10 points: ${["job-0 0 to 0", "job-1 0 to 1", "job-9 1 to 9", ...curves].join("; ")}`), said);
      });
    const others = [2, 3, 4, 5, 6, 7, 8];
    await shows(others.map((i) => `job-${i} 0 to ${i}`));
    ensure(await page.getByLabel("Compare with").isDisabled());
    await looks(page, "eight-jobs");
    for (const i of others) await page.getByRole("button", { name: `Remove job-${i}` }).click();
    await shows([]);
    await page.getByLabel("Compare with").selectOption("5".repeat(32));
    await shows(["job-5 0 to 5"]);
    await page.reload();
    await shows(["job-5 0 to 5"]);
    ensure(!faults.length, faults);
    await context.close();
  },
  async "a thousand nodes and jobs are drawn anew within 100 ms"() {
    const { page, faults, context } = await chromium.open();
    await context.addInitScript(through, { source: MANY, args: null });
    await page.goto(FACTS.second);
    await page.locator("h1").waitFor();
    for (const [name, change] of [
      ["mesh", ["data", "nodes", 7, "record", "storage_free_bytes"]],
      ["jobs", ["data", "jobs", 995, "steps"]],
    ]) {
      await show(page, name);
      await page.getByText("1,000 rows").waitFor();
      // Rows far from the screen are no elements, and come when they are scrolled to.
      ensure((await page.locator("tbody tr").count()) < 200, await page.locator("tbody tr").count());
      await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
      await page.locator('tr[aria-rowindex="1001"]').waitFor();
      await page.evaluate(() => scrollTo(0, 0));
      await page.locator('tr[aria-rowindex="2"]').waitFor();
      const path = name === "mesh" ? "nodes" : "jobs?dropped=true";
      const times = [];
      for (let i = 0; i < 15; i++) {
        times.push(
          await page.evaluate(
            async ([path, change, value]) => {
              const begun = performance.now();
              const drawn = new Promise((done) =>
                new MutationObserver(done).observe(document.querySelector("tbody"), {
                  subtree: true,
                  characterData: true,
                  childList: true,
                  attributes: true,
                }),
              );
              globalThis.tell([{ path, steps: [[change, value]] }]);
              await drawn;
              return performance.now() - begun;
            },
            [path, change, (i + 1) << 20],
          ),
        );
      }
      const median = times.sort((a, b) => a - b)[7];
      console.error(`${name}: an update of 1,000 rows is drawn after ${median.toFixed(0)} ms`);
      checkTiming(median < 100, name, times);
      await page.locator("input[type=search]").fill("f0000003");
      await page.getByText("1 row of 1000").waitFor();
      ensure((await page.locator("tbody tr").count()) === 1, await page.locator("tbody").innerText());
    }
    ensure(!faults.length, faults);
    await context.close();
  },
});
await chromium.close();
