package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

const witnessYAML = `# Written by 'understudy cluster join --kind witness'.
node:
  kind: witness
`

// ConfigureWitness writes the understudy.yaml of a witness under root, unless the file exists.
func ConfigureWitness(root string) error {
	file := config.Paths(root).Config
	if _, err := os.Stat(file); !errors.Is(err, fs.ErrNotExist) {
		return nil // config.Load reports any other error
	}
	if err := statefile.WriteText(file, []byte(witnessYAML), 0o644); err != nil {
		return fmt.Errorf("create the configuration: %w; is the package installed?", err)
	}
	return nil
}
