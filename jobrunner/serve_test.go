package jobrunner

import (
	"errors"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster/jobs"
)

// The database refuses such a key too, but its error would tell the client to try again.
func TestKeyThatIsNotUTF8IsABadRequest(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.15.140", "true", false), t.Context()
	d := n.newTerm(ctx, t)
	_, err := requests{d.queue, d}.Enqueue(ctx, jobs.Request{Name: "import", Key: "M\xfcller"})
	if got, ok := errors.AsType[*api.Error](err); !ok || got.Code != api.CodeBadRequest {
		t.Errorf("got %v, want a bad request", err)
	}
}
