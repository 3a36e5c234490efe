package config

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// Backup says where the backups go. It must be the same on all managers.
type Backup struct {
	Repository string `yaml:"repository"` // a directory, or https://HOST/BUCKET/PREFIX for S3
	KeyFile    string `yaml:"key_file"`   // holds the key that encrypts the backups
	KeepDays   int    `yaml:"keep_days"`  // how far back a restore can go, at least

	S3Region          string `yaml:"s3_region"`
	S3CredentialsFile string `yaml:"s3_credentials_file"` // holds ACCESS_KEY:SECRET_KEY
	S3CAFile          string `yaml:"s3_ca_file"`          // default: the host's CAs
}

// S3 returns the parts of an S3 repository's URL. ok is false for a directory.
func (b Backup) S3() (u *url.URL, bucket, prefix string, ok bool) {
	u, err := url.Parse(b.Repository)
	if err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil {
		return nil, "", "", false
	}
	bucket, prefix, _ = strings.Cut(strings.Trim(u.Path, "/"), "/")
	return u, bucket, prefix, bucket != ""
}

// complete sets the defaults and checks the values.
func (b *Backup) complete(folders []Folder) error {
	b.KeyFile, b.KeepDays = cmp.Or(b.KeyFile, "/etc/understudy/backup.key"), cmp.Or(b.KeepDays, 14)
	_, _, _, isS3 := b.S3()
	switch {
	case b.KeepDays < 1:
		return errors.New("backup.keep_days must be at least 1")
	case !isS3 && !filepath.IsAbs(b.Repository):
		return errors.New("backup.repository must be the absolute path of a directory, or look like https://HOST/BUCKET/PREFIX")
	case isS3 && (b.S3Region == "" || b.S3CredentialsFile == ""):
		return errors.New("backup: a repository on S3 needs s3_region and s3_credentials_file")
	}
	for _, f := range folders {
		if cluster.FilePath(filepath.Clean(f.Path)).Contains(cluster.FilePath(filepath.Clean(b.Repository))) {
			return fmt.Errorf("backup.repository is inside the synced folder %s; choose a place on another machine", f.Path)
		}
	}
	return nil
}
