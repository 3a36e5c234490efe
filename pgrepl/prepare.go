package pgrepl

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
)

// originals holds the paths that the server used before the first Prepare.
type originals struct {
	HBA   string `json:"hba_file"`
	Ident string `json:"ident_file"`

	Sockets string `json:"unix_socket_directories"`
}

func (s *Server) readOriginals() (originals, error) {
	var o originals
	text, err := os.ReadFile(s.own("original.json"))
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
// upstream (see PrepareBoot), and waits for Promote or Follow.
//
// After the first call, the caller must restart a running server. Later calls, for example after a
// change of Parameters, only reload it. They keep client access, upstream and quorum as they are.
func (s *Server) Prepare(ctx context.Context) error {
	if err := s.prepare(ctx); err != nil {
		return fmt.Errorf("prepare postgresql: %w", err)
	}
	return nil
}

func (s *Server) prepare(ctx context.Context) error {
	if err := s.checkOverridden(); err != nil {
		return err
	}
	if err := s.makeDir(s.own(""), 0o750); err != nil {
		return err
	}
	if err := s.makeDir(s.SocketDir, 0o755); err != nil {
		return err
	}
	if err := s.recordOriginals(ctx); err != nil {
		return err
	}
	open, _ := s.clientsAllowed() // denied if the file does not exist yet
	sync, err := s.writeHBA(open)
	if err == nil {
		err = sync()
	}
	if err != nil {
		return err
	}
	if !exists(s.dynamicFile()) {
		if err := s.writeFile(s.dynamicFile(), parseDynamic("").text(), 0o640); err != nil {
			return err
		}
	}
	if err := s.writeStatic(ctx); err != nil {
		return err
	}
	if s.postmaster() == 0 {
		return nil
	}
	// Do not wait for the reload: a server with the old configuration rejects our sessions.
	return s.reload(ctx)
}

// recordOriginals saves the original paths, unless they are saved already.
func (s *Server) recordOriginals(ctx context.Context) error {
	if exists(s.own("original.json")) {
		return nil
	}
	var o originals
	var err error
	if o.HBA, err = s.configured(ctx, "hba_file"); err != nil {
		return err
	}
	if o.Ident, err = s.configured(ctx, "ident_file"); err != nil {
		return err
	}
	if o.Sockets, err = s.configured(ctx, "unix_socket_directories"); err != nil {
		return err
	}
	if o.HBA == s.own("pg_hba.conf") {
		return fmt.Errorf("%s is missing, so the paths of the original files are unknown; remove %s and try again",
			s.own("original.json"), s.staticFile())
	}
	text, err := json.MarshalIndent(o, "", "  ")
	if err != nil {
		return fmt.Errorf("record original files: %w", err)
	}
	return s.writeFile(s.own("original.json"), string(text)+"\n", 0o640)
}

// writeStatic writes conf.d/understudy.conf, checks that it takes effect, and raises the limits.
func (s *Server) writeStatic(ctx context.Context) error {
	before, err := s.readOriginals()
	if err != nil {
		return err
	}
	if err := s.writeFile(s.staticFile(), s.staticConf(before.Sockets), 0o640); err != nil {
		return err
	}
	for _, want := range []setting{{"hba_file", s.own("pg_hba.conf")}, {"restart_after_crash", "off"}, {"data_directory", s.DataDir}} {
		got, err := s.configured(ctx, want.name)
		if err != nil {
			return err
		}
		if got != want.value {
			return fmt.Errorf("%w: %s is %q and not %q; %s must have the line include_dir = 'conf.d', and no file in conf.d that sorts after understudy.conf may set %s",
				ErrOverridden, want.name, got, want.value, s.ConfigFile, want.name)
		}
	}
	if err := removeFiles(s.limitsFile()); err != nil { // Parameters may be higher now
		return err
	}
	return s.RaiseLimits(ctx)
}
