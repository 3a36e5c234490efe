// Package password hashes and verifies passwords with argon2id.
package password

import (
	"crypto/rand"
	"crypto/subtle"
	"encoding/base64"
	"strings"

	"golang.org/x/crypto/argon2"
)

// The costs are those that OWASP's Password Storage Cheat Sheet recommends.
const (
	memoryKiB = 19 << 10
	passes    = 2
	prefix    = "$argon2id$v=19$m=19456,t=2,p=1$"
)

// MinLength is the length of the shortest password that is accepted.
const MinLength = 12

// Hash returns a salted hash in the PHC string format.
func Hash(password string) string {
	salt := make([]byte, 16)
	_, _ = rand.Read(salt) // never fails
	return hash(password, salt)
}

// Matches reports whether password has that hash. It takes as long for an empty hash, so that the
// time does not reveal which users exist.
func Matches(hashed, password string) bool {
	encoded, _, _ := strings.Cut(strings.TrimPrefix(hashed, prefix), "$")
	salt, _ := base64.RawStdEncoding.DecodeString(encoded) // a damaged hash matches nothing
	return subtle.ConstantTimeCompare([]byte(hash(password, salt)), []byte(hashed)) == 1
}

func hash(password string, salt []byte) string {
	key := argon2.IDKey([]byte(password), salt, passes, memoryKiB, 1, 32)
	return prefix + base64.RawStdEncoding.EncodeToString(salt) + "$" + base64.RawStdEncoding.EncodeToString(key)
}
