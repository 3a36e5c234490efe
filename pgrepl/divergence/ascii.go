package divergence

// psql splits a script in the session's client_encoding, which the owner of a database can set,
// also from a trigger. In SJIS and others, a byte outside ASCII can swallow the quote after it.
// psql would then take a name or a value for a command. ASCII means the same in every encoding.

import (
	"fmt"
	"regexp"
	"strings"
	"unicode"
)

// needsEscape reports whether a script must not have a character. A control character could start
// an escape sequence. NUL has no escape, so plainText rejects it.
func needsEscape(r rune) bool {
	return r > unicode.MaxASCII || unicode.IsControl(r) && r != '\n' && r != '\t' && r != 0
}

func isPlain(s string) bool { return !strings.ContainsFunc(s, needsEscape) }

// quoted matches what quoteIdent and literal return.
var quoted = regexp.MustCompile(`(?:U&)?(?:"[^"]*")+|(?: E)?(?:'[^']*')+`)

// toASCII escapes all but plain ASCII in the names and values of a statement. A database in
// SQL_ASCII knows no Unicode escapes, so it gets the bytes of a value.
func toASCII(statement string, sqlASCII bool) string {
	if isPlain(statement) {
		return statement
	}
	inValue := escapeInValue
	if sqlASCII {
		inValue = escapeBytes
	}
	return quoted.ReplaceAllStringFunc(statement, func(s string) string {
		switch {
		case isPlain(s):
			return s
		case s[0] == '"':
			return "U&" + escape(strings.ReplaceAll(s, `\`, `\\`), escapeInName)
		case s[0] == 'U':
			return escape(s, escapeInName)
		}
		return " E" + escape(strings.TrimPrefix(s, " E"), inValue) // only E'...' has backslashes
	})
}

func escape(s string, as func(rune) string) string {
	var b strings.Builder
	for _, r := range s {
		if needsEscape(r) {
			b.WriteString(as(r))
		} else {
			b.WriteRune(r)
		}
	}
	return b.String()
}

func escapeInName(r rune) string {
	if r > 0xffff {
		return fmt.Sprintf(`\+%06x`, r)
	}
	return fmt.Sprintf(`\%04x`, r)
}

func escapeInValue(r rune) string {
	if r > 0xffff {
		return fmt.Sprintf(`\U%08x`, r)
	}
	return fmt.Sprintf(`\u%04x`, r)
}

func escapeBytes(r rune) (s string) {
	for _, b := range []byte(string(r)) {
		s += fmt.Sprintf(`\x%02x`, b)
	}
	return s
}
