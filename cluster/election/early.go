package election

import "slices"

// EndsEarly reports whether the election that node self holds needs no answer from the missing
// nodes. The answers so far must decide it. Also, either a grace period must be over, or only the
// former active node may be missing. That node is probably dead.
//
// An election always waits for the target of a hand-over. The ordinary election after a slow
// hand-over does not know that target, so it has no grace period.
func (b Ballot) EndsEarly(self string, missing []string, graceIsOver bool) bool {
	v := b.View
	wasOpen := v.Elected.Epoch <= v.Sync.Epoch
	handingOver := v.Leader.HandingOver && v.Leader.Epoch == v.Elected.Epoch
	targetUnknown := handingOver && !slices.Contains(b.Exclude, self)
	hasWaited := graceIsOver && !targetUnknown || wasOpen && slices.Equal(missing, []string{v.Elected.Node})
	return hasWaited && !slices.Contains(missing, b.Target) && Elect(b).Winner != ""
}
