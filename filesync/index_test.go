package filesync

import (
	"reflect"
	"testing"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// Each entry has one field set, so a field that is lost or swapped with another shows.
func TestTheIndexKeepsEveryFieldOfAnEntry(t *testing.T) {
	x, err := openIndex(stateDir(t.TempDir()), "data")
	must(t, err)
	defer x.close()
	for _, field := range reflect.VisibleFields(reflect.TypeFor[replica.Entry]()) {
		if !field.IsExported() || field.Anonymous || field.Name == "Name" {
			continue
		}
		saved := &replica.Entry{Name: "file", State: replica.Deleted}
		fill(reflect.ValueOf(saved).Elem().FieldByIndex(field.Index))
		must(t, x.save([]*replica.Entry{saved}, generation{}))
		loaded, err := x.load()
		must(t, err)
		if len(loaded) != 1 || !reflect.DeepEqual(loaded[0], saved) {
			t.Errorf("a restart changes Entry.%s; record, saveEntry and load must each have it", field.Name)
		}
	}
}

// fill sets v and all its parts to something other than zero.
func fill(v reflect.Value) {
	switch v.Kind() {
	case reflect.Bool:
		v.SetBool(true)
	case reflect.String:
		v.SetString("x")
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i))
		}
	default:
		v.Set(reflect.ValueOf(1).Convert(v.Type()))
	}
}
