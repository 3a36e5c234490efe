// Package programs builds understudy's programs for the tests that run them.
package programs

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Install puts the programs of the present source into dir, with Consul and the example
// application. It returns their version.
func Install(dir string) (version string, err error) {
	top, err := checkout()
	if err != nil {
		return "", err
	}
	text, err := os.ReadFile(filepath.Join(top, "VERSION"))
	if err != nil {
		return "", err
	}
	version = strings.TrimSpace(string(text))
	consul, err := exec.LookPath("consul")
	if err != nil {
		consul, err = exec.LookPath(filepath.Join(top, "bin/consul"))
	}
	if err != nil {
		return "", fmt.Errorf("%w; run 'make setup'", err)
	}
	if err := os.Symlink(consul, filepath.Join(dir, "consul")); err != nil {
		return "", err
	}
	sources, err := filepath.Glob(filepath.Join(top, "cmd/*/main.go"))
	if err != nil {
		return "", err
	}
	var packages []string
	for _, source := range append(sources, filepath.Join(top, "example/notes/main.go")) {
		pkg := filepath.Dir(source)
		packages = append(packages, pkg)
		// Start from the result of "make build", if there is one: go links only what is out of date.
		_ = exec.Command("cp", "--preserve=mode", filepath.Join(top, "bin", filepath.Base(pkg)), dir).Run()
	}
	return version, Build(dir+"/", version, packages...)
}

// Build runs "go build -o output" with the settings of "make build".
func Build(output, version string, packages ...string) error {
	args := []string{"build", "-trimpath", "-ldflags", "-X github.com/understudy-ha/understudy/node.Version=" + version, "-o", output}
	build := exec.Command("go", append(args, packages...)...)
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build the programs: %w\n%s", err, out)
	}
	return nil
}

// checkout returns the top of the repository.
func checkout() (string, error) {
	out, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return "", fmt.Errorf("find the repository: %w", err)
	}
	return filepath.Dir(strings.TrimSpace(string(out))), nil
}
