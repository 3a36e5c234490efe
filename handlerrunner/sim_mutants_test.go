package handlerrunner

import (
	"cmp"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

var simMutants = flag.Uint64("sim.mutants", 0, "seeds in which the simulator must catch every mutant of testdata/mutants.json; 0: 1500, and only the quick ones")

// mutant switches off one safety measure in the real source. Old must occur exactly once in the
// file.
type mutant struct {
	Name  string `json:"name"`
	Quick bool   `json:"quick"`
	File  string `json:"file"` // from the top of the repository
	Old   string `json:"old"`
	New   string `json:"new"`
	Nodes int    `json:"nodes"` // cluster size that catches it; 0: 3
	First uint64 `json:"first"` // the seed that caught it last time; 0: 1
}

var caught = regexp.MustCompile(`seed (\d+), \d+ nodes, is the (\d+)\. of this run: (.*)`)

func readMutants(t *testing.T) []mutant {
	text, err := os.ReadFile("testdata/mutants.json")
	if err != nil {
		t.Fatal(err)
	}
	var mutants []mutant
	if err := json.Unmarshal(text, &mutants); err != nil {
		t.Fatal(err)
	}
	return mutants
}

func TestEveryMutantMatchesTheSource(t *testing.T) {
	for _, m := range readMutants(t) {
		t.Run(m.Name, func(t *testing.T) { m.overlay(t) })
	}
}

// Removing any one safety measure must break an invariant in the simulator.
func TestMutants(t *testing.T) {
	seeds := cmp.Or(*simMutants, 1500)
	oneAtATime(t)
	dir := simDir(t)
	for _, m := range readMutants(t) {
		if *simMutants == 0 && !m.Quick {
			continue
		}
		t.Run(m.Name, func(t *testing.T) {
			began := time.Now()
			nodes := cmp.Or(m.Nodes, 3)
			out := runMutant(t, m.overlay(t), cmp.Or(m.First, 1), seeds, nodes)
			found := caught.FindStringSubmatch(out)
			if found == nil {
				t.Fatalf("the mutant survives %d seeds:\n%s", seeds, out)
			}
			seed, err := strconv.ParseUint(found[1], 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			// A seed that also fails without the mutation proves nothing.
			if broken, _, _ := simulate(t, dir, seed, nodes, false); broken != "" {
				t.Fatalf("seed %d fails without the mutation too: %s", seed, broken)
			}
			t.Logf("| %s | %s | %s | %.0f s |", m.Name, found[3], found[2], time.Since(began).Seconds())
		})
	}
}

// overlay writes the mutated file and the compiler's overlay file.
func (m mutant) overlay(t *testing.T) string {
	file, err := filepath.Abs(filepath.Join("..", m.File))
	if err != nil {
		t.Fatal(err)
	}
	source, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if n := strings.Count(string(source), m.Old); n != 1 {
		t.Fatalf("%s has the text %d times, want once: %s", m.File, n, m.Old)
	}
	mutated := filepath.Join(t.TempDir(), "mutated.go")
	if err := os.WriteFile(mutated, []byte(strings.Replace(string(source), m.Old, m.New, 1)), 0o600); err != nil {
		t.Fatal(err)
	}
	text, err := json.Marshal(map[string]map[string]string{"Replace": {file: mutated}})
	if err != nil {
		t.Fatal(err)
	}
	overlay := filepath.Join(t.TempDir(), "overlay.json")
	if err := os.WriteFile(overlay, text, 0o600); err != nil {
		t.Fatal(err)
	}
	return overlay
}

// runMutant simulates the mutated code and returns the test's output.
func runMutant(t *testing.T, overlay string, first, seeds uint64, nodes int) string {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Minute)
	defer cancel()
	binary := filepath.Join(t.TempDir(), "mutant.test")
	build := exec.CommandContext(ctx, "go", "test", "-c", "-vet=off", "-ldflags=-w", "-overlay", overlay, "-o", binary, ".")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, out)
	}
	run := exec.CommandContext(ctx, binary, "-test.run", "^TestSimulation$", "-sim.nodes", strconv.Itoa(nodes),
		"-sim.first", fmt.Sprint(first), "-sim.seeds", fmt.Sprint(seeds))
	out, _ := run.CombinedOutput() // it is expected to fail
	if ctx.Err() != nil {
		t.Fatalf("time is up before %d seeds have run:\n%s", seeds, out)
	}
	return string(out)
}
