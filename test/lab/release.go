package lab

import (
	"fmt"
	"os"
)

// Release is a release of Debian.
type Release struct {
	Name     string // the code name
	Postgres string // the major version of its PostgreSQL
}

// The releases that machines can run: Debian 12 and 13.
var (
	Bookworm = Release{"bookworm", "15"}
	Trixie   = Release{"trixie", "17"}
)

// ReleaseVariable is the environment variable that names the release of new labs. The default is
// bookworm. The Makefile sets it from RELEASE.
const ReleaseVariable = "UNDERSTUDY_LAB_RELEASE"

func selectedRelease() (Release, error) {
	switch name := os.Getenv(ReleaseVariable); name {
	case "", Bookworm.Name:
		return Bookworm, nil
	case Trixie.Name:
		return Trixie, nil
	default:
		return Release{}, fmt.Errorf("unknown release %q: use %s or %s", name, Bookworm.Name, Trixie.Name)
	}
}
