package divergence

import (
	"slices"
	"strconv"
	"strings"
)

func subxacts(rest string) (list []uint32) {
	for word := range strings.FieldsSeq(between(rest, "; subxacts:", ";")) {
		if n, err := number(word); err == nil {
			list = append(list, n)
		}
	}
	return list
}

// fileOf reads the first "rel SPACE/DATABASE/NODE". Since PostgreSQL 16, NEW_CID has "rel: ".
func fileOf(desc string) (File, bool) {
	_, rest, ok := strings.Cut(strings.Replace(desc, "rel: ", "rel ", 1), "rel ")
	if !ok {
		return File{}, false
	}
	end := strings.IndexAny(rest, " ;,")
	if end < 0 {
		end = len(rest)
	}
	parts := strings.Split(rest[:end], "/")
	if len(parts) != 3 {
		return File{}, false
	}
	db, err1 := number(parts[1])
	node, err2 := number(parts[2])
	return File{db, node}, err1 == nil && err2 == nil
}

// between returns the trimmed text after word, up to end or to the end of the text.
func between(text, word, end string) string {
	_, rest, ok := strings.Cut(text, word)
	if !ok {
		return ""
	}
	v, _, _ := strings.Cut(rest, end)
	return strings.TrimSpace(v)
}

func number(text string) (uint32, error) {
	n, err := strconv.ParseUint(text, 10, 32)
	return uint32(n), err
}

func add[T comparable](list []T, v T) []T {
	if slices.Contains(list, v) {
		return list
	}
	return append(list, v)
}
