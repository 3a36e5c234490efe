package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"
)

func TestDeletingTheMarkerEndsTheLab(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		marker := filepath.Join(t.TempDir(), "running")
		err := runUntilDeleted(t.Context(), marker, func(ctx context.Context) error {
			time.Sleep(time.Minute)
			if err := errors.Join(ctx.Err(), os.Remove(marker)); err != nil {
				t.Errorf("the lab does not run with its marker: %v", err)
			}
			time.Sleep(time.Second)
			return errors.New("the lab still runs without its marker")
		})
		if err != nil {
			t.Error(err)
		}
	})
}
