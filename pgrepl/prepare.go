package pgrepl

import (
	"context"
	"encoding/json"
	"fmt"
)

// Setup checks an existing installation, prepares it for a cluster, and releases it again.
type Setup struct {
	cfg      *Config
	user     *systemUser
	sessions *sessions
	data     *DataDir
	settings *Settings
	access   *Access
}

// originals holds the paths that the server used before the first Prepare.
type originals struct {
	HBA   string `json:"hba_file"`
	Ident string `json:"ident_file"`

	Sockets string `json:"unix_socket_directories"`
}

func (s *Settings) readOriginals() (originals, error) {
	var o originals
	text, err := s.user.ReadFile(s.cfg.own("original.json"))
	if err != nil {
		return o, fmt.Errorf("read the original configuration: %w", err)
	}
	if err := json.Unmarshal(text, &o); err != nil {
		return o, fmt.Errorf("read the original configuration: %w", err)
	}
	return o, nil
}

// Prepare writes the settings and the authentication rules, with clients denied. The server also
// needs InstallCertificates before it can start. From then on it boots as a standby without an
// upstream (see marks.go), and waits for Promote or Follow.
//
// After the first call, the caller must restart a running server. Later calls, for example after a
// change of Parameters, only reload it. They keep client access, upstream and quorum as they are.
func (s *Setup) Prepare(ctx context.Context) (err error) {
	defer wrap(&err, "prepare postgresql")
	if err := s.data.checkOverridden(); err != nil {
		return err
	}
	if err := s.user.makeDir(s.cfg.own(""), 0o750); err != nil {
		return err
	}
	if err := s.user.giveDir(s.cfg.SocketDir, 0o755); err != nil {
		return err
	}
	if err := s.settings.recordOriginals(ctx); err != nil {
		return err
	}
	open, _ := s.access.clientsAllowed() // denied if the file does not exist yet
	sync, err := s.access.writeHBA(open)
	if err == nil {
		err = sync()
	}
	if err != nil {
		return err
	}
	if err := s.settings.createDynamic(); err != nil {
		return err
	}
	if err := s.settings.writeStatic(ctx); err != nil {
		return err
	}
	if s.data.postmaster() == 0 {
		return nil
	}
	// Do not wait for the reload: a server with the old configuration rejects our sessions.
	return s.settings.reload(ctx)
}

// recordOriginals saves the original paths, unless they are saved already.
func (s *Settings) recordOriginals(ctx context.Context) error {
	if exists(s.cfg.own("original.json")) {
		return nil
	}
	var o originals
	var err error
	if o.HBA, err = s.data.configured(ctx, "hba_file"); err != nil {
		return err
	}
	if o.Ident, err = s.data.configured(ctx, "ident_file"); err != nil {
		return err
	}
	if o.Sockets, err = s.data.configured(ctx, "unix_socket_directories"); err != nil {
		return err
	}
	if o.HBA == s.cfg.own("pg_hba.conf") {
		return fmt.Errorf("%s is missing, so the paths of the original files are unknown; remove %s and try again",
			s.cfg.own("original.json"), s.cfg.staticFile())
	}
	text, err := json.MarshalIndent(o, "", "  ")
	if err != nil {
		return fmt.Errorf("record original files: %w", err)
	}
	return s.user.writeFile(s.cfg.own("original.json"), string(text)+"\n", 0o640)
}
