package lab

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"
)

// buildLayer mounts a layer over the image $1, in the folder $2, and runs the script $3 in it.
// The script resolves names as this host does.
const buildLayer = `set -eu
cd "$2"
mkdir upper work root
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" root
mount -t proc proc root/proc
mount --rbind /dev root/dev
[ ! -e /etc/resolv.conf ] || cp /etc/resolv.conf root/etc/
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 TMPDIR=/tmp
chroot root bash -euo pipefail -c "$3"
rm -f root/etc/resolv.conf`

// AddLayer extends the image of all machines that are added later. The script runs inside the
// image, as root and with this host's network. Its result is cached like the image.
func (l *Lab) AddLayer(ctx context.Context, script string, log *slog.Logger) error {
	done, err := lockFile(ctx, filepath.Join(Cache, "lock"))
	if err != nil {
		return fmt.Errorf("add layer: %w", err)
	}
	defer done()
	sum := sha256.Sum256([]byte(l.image + "\x00" + buildLayer + "\x00" + script))
	dir := filepath.Join(Cache, fmt.Sprintf("layer-%x", sum[:6]))
	if _, err := os.Stat(dir); err != nil {
		began := time.Now()
		log.Info("building a layer of the image, once", "dir", dir)
		if err := makeLayer(ctx, l.image, dir, script); err != nil {
			return fmt.Errorf("add layer: %w", err)
		}
		log.Info("built the layer", "seconds", int(time.Since(began).Seconds()))
	}
	free, err := markInUse(dir)
	if err != nil {
		return fmt.Errorf("add layer: %w", err)
	}
	l.free = append(l.free, free)
	l.image = filepath.Join(dir, "upper") + ":" + l.image
	now := time.Now()
	return os.Chtimes(dir, now, now)
}

func makeLayer(ctx context.Context, image, dir, script string) error {
	ctx, cancel := context.WithTimeout(ctx, imageTimeout)
	defer cancel()
	unfinished := dir + ".new"
	if err := errors.Join(sweep(ctx, filepath.Join(Cache, "layer-*"), imageRetention), os.RemoveAll(unfinished), os.Mkdir(unfinished, 0o755)); err != nil {
		return err
	}
	if _, err := run(ctx, "run the script", "unshare", "--mount", "--pid", "--fork", "--kill-child",
		"bash", "-c", buildLayer, "bash", image, unfinished, script); err != nil {
		return tail(err)
	}
	return os.Rename(unfinished, dir)
}
