package registry_test

import (
	"errors"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

func secret(hash string) func(string) bool { return func(h string) bool { return h == hash } }

func testTokens(t *testing.T, f *fixture) {
	now := time.Now().UTC()
	later := now.Add(time.Hour)
	a := registry.TokenUse{Node: "a", Kind: cluster.Manager, Key: "k1"}
	otherKey := registry.TokenUse{Node: "a", Kind: cluster.Manager, Key: "k2"}
	b := registry.TokenUse{Node: "b", Kind: cluster.Runner, Key: "k3"}
	for _, token := range []registry.Token{
		{ID: "free"}, {ID: "late"}, {ID: "for-b", Node: "b"}, {ID: "runners", Kind: cluster.Runner},
	} {
		token.SecretHash, token.Created, token.Expires = "hash", now, now.Add(time.Minute)
		must(t, f.Tokens.Create(t.Context(), token))
		must(t, f.Tokens.Create(t.Context(), token)) // a retry after a lost response
		token.SecretHash = "other"
		if f.Tokens.Create(t.Context(), token) == nil {
			t.Error("CreateToken accepted the same ID with another secret")
		}
	}
	for _, step := range []struct {
		what, id, secret string
		by               registry.TokenUse
		at               time.Time
		want             error
	}{
		{"no such token", "none", "hash", a, now, registry.ErrTokenUnknown},
		{"wrong secret", "free", "guess", a, now, registry.ErrTokenUnknown},
		{"in time", "free", "hash", a, now, nil},
		{"the same join again", "free", "hash", a, now, nil},
		{"the same join again, long after", "free", "hash", a, later, nil},
		{"the same name, another key", "free", "hash", otherKey, now, registry.ErrTokenUsed},
		{"another node", "free", "hash", b, now, registry.ErrTokenUsed},
		{"too late", "late", "hash", a, later, registry.ErrTokenExpired},
		{"bound to another name", "for-b", "hash", a, now, registry.ErrTokenOther},
		{"bound to this name", "for-b", "hash", b, now, nil},
		{"bound to another kind", "runners", "hash", a, now, registry.ErrTokenOther},
		{"bound to this kind", "runners", "hash", b, now, nil},
	} {
		err := f.Tokens.Use(t.Context(), step.id, secret(step.secret), step.by, step.at)
		if !errors.Is(err, step.want) || (step.want == nil && err != nil) {
			t.Errorf("%s: %v, want %v", step.what, err, step.want)
		}
	}
	must(t, f.Tokens.Revoke(t.Context(), "free"))
	want(t, f.Tokens.Revoke(t.Context(), "free"), registry.ErrTokenUnknown)

	// Creating a token a week later deletes the expired ones.
	must(t, f.Tokens.Create(t.Context(), registry.Token{ID: "new", Created: now.Add(168 * time.Hour)}))
	left, err := f.Tokens.List(t.Context())
	must(t, err)
	if len(left) != 1 || left[0].ID != "new" {
		t.Errorf("tokens: %+v", left)
	}
}

// A new token cannot take over a member's name, even from the member's address.
func testTokenNameInUse(t *testing.T, f *fixture) {
	now := time.Now()
	f.createCluster(t)
	by := registry.TokenUse{Node: "a", Kind: cluster.Manager, Key: "k1"}
	for _, id := range []string{"first", "second"} {
		must(t, f.Tokens.Create(t.Context(), registry.Token{ID: id, Created: now, Expires: now.Add(time.Hour)}))
	}
	must(t, f.Tokens.Use(t.Context(), "first", secret(""), by, now))
	must(t, f.Store.AddNode(t.Context(), cluster.Node{Name: "a"}))
	must(t, f.Tokens.Use(t.Context(), "first", secret(""), by, now))
	by.Key = "k2"
	want(t, f.Tokens.Use(t.Context(), "second", secret(""), by, now), registry.ErrNameTaken)
	tokens, err := f.Tokens.List(t.Context())
	must(t, err)
	if tokens[1].Used != nil {
		t.Error("the refused attempt used up the token")
	}
}

// A node that was removed must not come back with the token it once used.
func testTokensOfRemoved(t *testing.T, f *fixture) {
	now := time.Now()
	f.createCluster(t)
	must(t, f.Tokens.Create(t.Context(), registry.Token{ID: "x", Created: now, Expires: now.Add(time.Hour)}))
	by := registry.TokenUse{Node: "a", Kind: cluster.Manager, Key: "k"}
	must(t, f.Tokens.Use(t.Context(), "x", secret(""), by, now))
	must(t, f.Store.AddNode(t.Context(), cluster.Node{Name: "a"}))
	must(t, f.Store.RemoveNode(t.Context(), "a", "op"))
	want(t, f.Tokens.Use(t.Context(), "x", secret(""), by, now), registry.ErrTokenUnknown)
}

// A join deletes the tombstone, so the used token must be gone before the tombstone exists.
func testTokensOfInterruptedRemoval(t *testing.T, f *fixture) {
	ctx, now := t.Context(), time.Now()
	f.createCluster(t)
	must(t, f.Tokens.Create(ctx, registry.Token{ID: "x", Created: now, Expires: now.Add(time.Hour)}))
	acl := registry.NewSecret()
	must(t, f.ACL.CreateAdmission(ctx, "x", acl, time.Hour))
	admission, err := f.As(acl)
	must(t, err)
	by, n := registry.TokenUse{Node: "a", Kind: cluster.Manager, Key: "k"}, cluster.Node{Name: "a"}
	must(t, admission.Tokens.Use(ctx, "x", secret(""), by, now))
	must(t, admission.Store.AddNode(ctx, n))

	for _, path := range []string{"/v1/acl", "/v1/txn"} {
		c, failures := f.failingClient(t, path, http.StatusInternalServerError)
		failures.Store(1)
		want(t, c.Store.RemoveNode(ctx, "a", "op"), registry.ErrUnavailable)
		if _, removed := f.view(t).Removed["a"]; removed && f.Tokens.Check(ctx, "x", secret(""), by, now) == nil {
			t.Fatalf("after a failure of %s, the node is removed and its token still works", path)
		}
	}
	must(t, f.Store.RemoveNode(ctx, "a", "op"))
	// A join that passed Use before the removal must fail too.
	want(t, admission.Store.AddNode(ctx, n), registry.ErrRefused)
}

func testTokenRace(t *testing.T, f *fixture) {
	now := time.Now()
	must(t, f.Tokens.Create(t.Context(), registry.Token{ID: "x", Created: now, Expires: now.Add(time.Hour)}))
	var (
		all  sync.WaitGroup
		mu   sync.Mutex
		wins int
	)
	for _, node := range []string{"a", "b", "c", "d"} {
		all.Go(func() {
			err := f.Tokens.Use(t.Context(), "x", secret(""), registry.TokenUse{Node: node, Kind: cluster.Manager}, now)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				wins++
			} else if !errors.Is(err, registry.ErrTokenUsed) {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if wins != 1 {
		t.Errorf("%d nodes used the token, want 1", wins)
	}
}
