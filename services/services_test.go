package services

import "testing"

func TestQuote(t *testing.T) {
	for word, want := range map[string]string{
		"-/srv/files": "-/srv/files", "": `""`, "my data": `"my data"`, "5%$": "5%%$$",
		"a\nUser=root": `"a\nUser=root"`, `"\`: `"\"\\"`, ";": `";"`,
	} {
		if got := Quote(word); got != want {
			t.Errorf("%q is quoted as %s, want %s", word, got, want)
		}
	}
}
