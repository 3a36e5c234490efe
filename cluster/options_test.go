package cluster_test

import (
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestKnownOptionsAreSortedAndValid(t *testing.T) {
	known := cluster.KnownOptions()
	for i, o := range known {
		if i > 0 && known[i-1].Name >= o.Name {
			t.Errorf("%s comes after %s; sort knownOptions by name", o.Name, known[i-1].Name)
		}
		if err := cluster.CheckOptions(cluster.Options{o.Name: o.Default}, false); err != nil {
			t.Errorf("invalid default: %v", err)
		}
	}
}

// getters lists the methods of Options that read one option, with a check of the value's type.
var getters = map[string]func(value string) error{
	"Get":      func(string) error { return nil },
	"List":     func(string) error { return nil },
	"Bool":     func(v string) error { _, err := strconv.ParseBool(v); return err },
	"Float":    func(v string) error { _, err := strconv.ParseFloat(v, 64); return err },
	"Int":      func(v string) error { _, err := strconv.ParseInt(v, 10, 64); return err },
	"Duration": func(v string) error { _, err := time.ParseDuration(v); return err },
}

// A getter returns zero for a misspelt name or for an option of another type, and the compiler sees
// neither. So this test reads the calls in the source.
func TestOptionsAreReadByTheirNames(t *testing.T) {
	known, calls := cluster.KnownOptions(), getterCalls(t)
	for _, c := range calls {
		err := errors.New("no option has this name; see knownOptions in options.go")
		if i := slices.IndexFunc(known, func(o cluster.Option) bool { return o.Name == c.name }); i >= 0 {
			err = getters[c.getter](known[i].Default)
			if known[i].PerNode && strings.HasSuffix(c.receiver, `options("")`) && !c.isInTest() {
				err = errors.New(`a node may override this option; pass its name instead of ""`)
			}
		}
		if err != nil {
			t.Errorf("%s: %s(%q): %v", c.at, c.getter, c.name, err)
		}
	}
	for _, o := range known {
		reads := func(c getterCall) bool { return c.name == o.Name && !c.isInTest() }
		if !slices.ContainsFunc(calls, reads) {
			t.Errorf("no code outside the tests reads the option %s; if some does, name its variable o or options", o.Name)
		}
	}
}

type getterCall struct {
	at                     token.Position
	receiver, getter, name string
}

func (c getterCall) isInTest() bool { return strings.HasSuffix(c.at.Filename, "_test.go") }

// getterCalls returns the calls of getters in all Go files of the module.
func getterCalls(t *testing.T) (calls []getterCall) {
	files := token.NewFileSet()
	err := filepath.WalkDir("..", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() && (strings.HasPrefix(d.Name(), ".") || d.Name() == "tools") {
			return orSkip(err, d)
		}
		if !strings.HasSuffix(path, ".go") {
			return nil
		}
		file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for n := range ast.Preorder(file) {
			if receiver, getter, name, ok := asGetterCall(n); ok {
				calls = append(calls, getterCall{files.Position(n.Pos()), receiver, getter, name})
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return calls
}

// asGetterCall recognizes a getter that is called with a literal name. Flags and HTTP headers have
// such methods too. So the receiver must be named like options, or the name have an underscore.
func asGetterCall(n ast.Node) (receiver, getter, name string, ok bool) {
	call, ok := n.(*ast.CallExpr)
	if !ok || len(call.Args) != 1 {
		return "", "", "", false
	}
	method, isMethod := call.Fun.(*ast.SelectorExpr)
	literal, isLiteral := call.Args[0].(*ast.BasicLit)
	if !isMethod || !isLiteral || getters[method.Sel.Name] == nil {
		return "", "", "", false
	}
	name = strings.Trim(literal.Value, "\"`")
	receiver = strings.ToLower(types.ExprString(method.X))
	return receiver, method.Sel.Name, name, receiver == "o" || strings.Contains(receiver, "options") || strings.Contains(name, "_")
}
