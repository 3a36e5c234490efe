package e2e

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/test/rig"
)

// screenshots is where the test leaves its pictures, for people to look at.
const screenshots = "../../bin/screenshots"

var pagesOpen = flag.Duration("pages-open", 3*time.Second, "how long TestMonitor measures the cost of 50 open pages")

// browser is a tab of a real Chromium.
type browser struct {
	t   *testing.T
	tab context.Context
	axe string // the source of axe-core
}

func openBrowser(t *testing.T) browser {
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.NoSandbox, chromedp.DisableGPU, chromedp.IgnoreCertErrors,
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.*"), chromedp.Flag("no-proxy-server", true))
	process, end := chromedp.NewExecAllocator(context.Background(), options...)
	tab, closeTab := chromedp.NewContext(process)
	t.Cleanup(func() { closeTab(); end() })
	defer time.AfterFunc(waitTimeout, end).Stop() // a context with a timeout would close the tab later
	if err := chromedp.Do(tab, chromedp.EmulateViewport(1120, 800)); err != nil {
		t.Fatalf("start Chromium: %v; 'make e2e-monitor' installs it", err)
	}
	if err := os.MkdirAll(screenshots, 0o755); err != nil {
		t.Fatal(err)
	}
	return browser{t, tab, string(valueOf(os.ReadFile("../../bin/axe.min.js"))(t))}
}

func inTab[T any](b browser, action chromedp.Action[T]) T {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.tab, waitTimeout)
	defer cancel()
	return valueOf(chromedp.Run(ctx, action))(b.t)
}

// waitText waits until an element is visible and has all the words.
func (b browser) waitText(selector string, words ...string) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.tab, waitTimeout)
	defer cancel()
	for text := ""; text == "" || !containsAll(text, words...); time.Sleep(30 * time.Millisecond) {
		now, _ := chromedp.Run(ctx, chromedp.Evaluate[string](fmt.Sprintf( // fails during a navigation
			`(e => e?.checkVisibility() ? e.innerText : "")(document.querySelector(%q))`, selector)))
		if ctx.Err() != nil {
			b.t.Fatalf("%s shows %q, want %q", selector, text, words)
		}
		text = now
	}
}

func (b browser) signIn(address, user, password string) {
	b.t.Helper()
	inTab(b, chromedp.Navigate("https://"+address+":8010/"))
	b.waitText("h1", "Sign in")
	inTab(b, chromedp.Steps(chromedp.Focus("#user"), chromedp.KeyEvent(user+kb.Tab+password+kb.Enter)))
}

// press presses a button and confirms, with the keyboard alone.
func (b browser) press(button string) {
	b.t.Helper()
	b.waitText(button)
	inTab(b, chromedp.Evaluate[chromedp.Void](fmt.Sprintf("document.querySelector(%q).focus()", button)))
	inTab(b, chromedp.KeyEvent(kb.Enter))
	b.waitText("#confirm", "Cancel")
	inTab(b, chromedp.KeyEvent(kb.Tab+kb.Enter))
}

func (b browser) screenshot(name string) {
	b.t.Helper()
	if err := os.WriteFile(filepath.Join(screenshots, name+".png"), inTab(b, chromedp.FullScreenshot(100)), 0o644); err != nil {
		b.t.Fatal(err)
	}
}

// inspect takes a picture, and lets axe-core look for barriers.
func (b browser) inspect(name string) {
	b.t.Helper()
	b.screenshot(name)
	inTab(b, chromedp.Evaluate[chromedp.Void]("if (!window.axe) {"+b.axe+"\n}"))
	if found := inTab(b, chromedp.Evaluate[[]string](`axe.run().then(r => r.violations.map(v => v.id + ": " + v.nodes[0].html))`, chromedp.EvalAwaitPromise)); len(found) > 0 {
		b.t.Errorf("axe-core on %s: %q", name, found)
	}
	if inTab(b, chromedp.Evaluate[bool](`document.documentElement.scrollWidth > document.documentElement.clientWidth`)) {
		b.t.Errorf("%s is wider than the screen", name)
	}
}

func (b browser) setScreen(width int64, scheme string) {
	b.t.Helper()
	inTab(b, chromedp.EmulateViewport(width, 800))
	valueOf(chromedp.Call(b.tab, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}}}))(b.t)
}

// useDashboard watches a failover on a standby's page, and then steers the cluster from it.
func (w watched) useDashboard(t *testing.T) {
	before := w.waitHealthy(t, "node1", 3)
	dies, serves := before.Active, before.Standbys()[1]
	b := openBrowser(t)
	b.signIn(w.address(t, serves), "anna", "wrong")
	b.waitText("[role=alert]", "the password is wrong")
	b.inspect("0-sign-in")
	b.signIn(w.address(t, serves), "anna", secret)
	b.waitText("#summary", dies+" is active", "Every acknowledged commit is on "+dies)
	b.checkWeight()
	if inTab(b, chromedp.Evaluate[bool](`document.querySelector("#silent").checkVisibility()`)) {
		t.Error("the page says that its node does not answer")
	}
	b.inspect("1-healthy")

	w.settle(t)
	w.mustDev(t, "kill", dies)
	b.waitText("#nodes", "offline")
	b.waitText("#failover", dies+" →")
	shown := time.Now()
	change := clusterJSON[struct {
		Steps []struct {
			Name string
			At   time.Time
		}
	}](t, w.testCluster, serves, "explain")
	mail := w.waitMail(t, "has taken over from "+dies, dies+" (", "does not answer", "answered", "outage")
	for _, s := range change.Steps {
		if s.Name == "writable" {
			t.Logf("the failover was on the page after %s, and in a mail after %s", shown.Sub(s.At), mail.at.Sub(s.At))
		}
	}
	b.waitText("#attention", dies+" (", "does not answer")
	b.inspect("2-after-failover")
	b.setScreen(320, "dark") // the narrowest screen that WCAG asks for
	b.inspect("3-phone")
	inTab(b, chromedp.Evaluate[chromedp.Void](`document.querySelector("#explain").click()`))
	b.waitText("h1", "The failover from "+dies)
	b.inspect("4-explain-phone")
	b.setScreen(1120, "dark")
	b.screenshot("5-explain")
	b.setScreen(1120, "light")
	inTab(b, chromedp.Navigate("https://"+w.address(t, serves)+":8010/"))
	w.mustDev(t, "start", dies)
	w.steer(t, b, w.waitHealthy(t, serves, 3))

	w.watchElection(t, b, serves)
	w.logCostOfPages(t, serves)
	w.mustDev(t, "kill", serves, "monitor") // its sessions end
	b.waitText("h1", "Sign in")
	b.signIn(w.address(t, serves), "vic", secret)
	b.waitText("header", "vic, viewer")
	if inTab(b, chromedp.Evaluate[bool](`!!document.querySelector("#controls")`)) {
		t.Error("a viewer sees the buttons")
	}
}

// checkWeight checks the size of the page, and that all of it comes from its node.
func (b browser) checkWeight() {
	b.waitText("footer")
	page := inTab(b, chromedp.Evaluate[struct {
		Bytes, Paint float64
		Foreign      []string
	}](`(all => ({Bytes: all.reduce((n, e) => n + e.decodedBodySize, 0), Foreign: all.map(e => e.name).filter(u => !u.startsWith(origin)),
		Paint: performance.getEntriesByName("first-contentful-paint")[0]?.startTime ?? -1}))(
		["navigation", "resource"].flatMap(type => performance.getEntriesByType(type)))`))
	b.t.Logf("the page has %.0f bytes; first paint after %.0f ms, with the sign-in", page.Bytes, page.Paint)
	if page.Bytes > 200_000 || len(page.Foreign) > 0 {
		b.t.Errorf("the page has %.0f bytes, and loads %v", page.Bytes, page.Foreign)
	}
}

func (w watched) steer(t *testing.T, b browser, s rig.Status) {
	for _, step := range [][2]string{{"#pause", "Paused"}, {"#maintenance", "Maintenance is on"}} {
		b.press(step[0])
		b.waitText("#summary", step[1])
		b.waitText("#output", "Done.")
	}
	b.waitText("#history", "the cluster is paused, by anna from 127.")
	b.inspect("6-paused")
	for _, step := range [][2]string{{"#pause", "has resumed"}, {"#maintenance", "maintenance is off"}} {
		b.press(step[0])
		b.waitText("#output", step[1], "Done.")
	}
	w.waitHealthy(t, "node1", 3)
	b.press("#drill")
	b.waitText("#output", "lost      0, checked row by row", "Done.")
	next := w.waitHealthy(t, "node1", 3).Standbys()[0]
	b.press("#hand-over-" + next)
	b.waitText("#output", next+" is the active node", "Done.")
	b.waitText("#failover", "Last hand-over", s.Active+" → "+next, "Asked for by anna from 127.")
}

// watchElection keeps an election from ending, so that the page shows it under way. It then cuts
// the page's node off, and stops it.
func (w watched) watchElection(t *testing.T, b browser, serves string) {
	if w.waitHealthy(t, serves, 3).Active == serves {
		expect(t, w.cluster(t, serves, "set-active", w.waitHealthy(t, serves, 3).Standbys()[0]), 0)
	}
	s := w.waitHealthy(t, serves, 3)
	other := s.Standbys()[0]
	if other == serves {
		other = s.Standbys()[1]
	}
	kill(t, w.node(t, other).Pids["handler-runner"], syscall.SIGSTOP) // it may have the last commit, and does not answer
	w.mustDev(t, "kill", s.Active)
	b.waitText("#failover", "Failover in progress", "Noticed")
	b.waitText("#summary", "No node is active")
	b.inspect("7-during-failover")
	w.mustDev(t, "kill", other)
	b.waitText("#summary", serves+" is cut off from the majority")
	b.screenshot("8-cut-off")
	w.mustDev(t, "start", other)
	w.mustDev(t, "start", s.Active)
	w.waitStable(t)
	monitor := w.node(t, serves).Pids["monitor"]
	kill(t, monitor, syscall.SIGSTOP)
	b.waitText("#silent", serves+" does not answer", "out of date")
	b.screenshot("9-silent")
	kill(t, monitor, syscall.SIGCONT)
}

// logCostOfPages keeps 50 pages open, and logs the processor time of the monitor that serves them.
func (w watched) logCostOfPages(t *testing.T, node string) {
	client := &http.Client{Jar: valueOf(cookiejar.New(nil))(t),
		Transport: &http.Transport{TLSClientConfig: valueOf(w.host(t, node).Certs.ClientTLS(w.address(t, node)))(t)}}
	defer client.CloseIdleConnections()
	base := "https://" + w.address(t, node) + ":8010"
	valueOf(client.PostForm(base+"/sign-in", url.Values{"user": {"vic"}, "password": {secret}}))(t).Body.Close()
	for range 50 {
		response := valueOf(client.Get(base + "/api/updates"))(t)
		defer response.Body.Close()
		if kind := response.Header.Get("Content-Type"); !strings.HasPrefix(kind, "text/event-stream") {
			t.Fatalf("got %s, %s", response.Status, kind)
		}
		go io.Copy(io.Discard, response.Body)
	}
	pid := w.node(t, node).Pids["monitor"]
	began, before := time.Now(), valueOf(procs.Stat(pid))(t).CPUTime()
	time.Sleep(*pagesOpen)
	t.Logf("with 50 open pages, the monitor uses %.1f%% of a core", 100*(valueOf(procs.Stat(pid))(t).CPUTime()-before)/time.Since(began).Seconds())
}
