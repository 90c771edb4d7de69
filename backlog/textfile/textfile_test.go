package textfile

import (
	"encoding/pem"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"
)

func utf16(text string) string {
	encoded, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text)
	return encoded
}

func write(t *testing.T, contents string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(contents), 0o600))
	return path
}

func TestNewReader_DecodesAcrossReads(t *testing.T) {
	t.Parallel()
	const text = "\n1\né🎺\u0a0a\n"
	for _, file := range []string{text, "\ufeff" + text, utf16(text)} {
		got, err := io.ReadAll(NewReader(iotest.OneByteReader(strings.NewReader(file))))
		require.NoError(t, err)
		assert.Equal(t, text, string(got))
	}
}

func TestRead_NamesUnsupportedEncoding(t *testing.T) {
	t.Parallel()
	for _, file := range []string{"a\nb\xe9\n", "a\n" + utf16("b")[2:]} {
		_, err := Read(write(t, file))
		assert.ErrorContains(t, err, "encoding in line 2")
	}
}

func TestDecodePEM(t *testing.T) {
	t.Parallel()
	want := []*pem.Block{{Type: "A", Bytes: make([]byte, 100)}, {Type: "B C", Bytes: []byte("second")}}
	a, b := string(pem.EncodeToMemory(want[0])), string(pem.EncodeToMemory(want[1]))
	prefixLines := func(prefix, text string) string { return prefix + strings.ReplaceAll(text, "\n", "\n"+prefix) + "\n" }
	for name, file := range map[string]string{
		"clean":             a + b,
		"UTF-16":            utf16(strings.ReplaceAll(a+b, "\n", "\r\n")),
		"two UTF-16 files":  utf16(a) + utf16(b),
		"two marks":         "\ufeff" + a + "\ufeff" + b,
		"indented":          a + prefixLines("\t \u00a0", b),
		"carriage returns":  strings.ReplaceAll(a+b, "\n", "\r"),
		"blank lines":       strings.ReplaceAll(a+b, "\n", " \n\n"),
		"no final newlines": strings.TrimSpace(a) + strings.TrimSpace(b),
		"comments":          "\ufeff" + prefixLines("# ", b) + "caf\xe9\n" + a + b + "end",
	} {
		blocks, err := DecodePEM([]byte(file))
		require.NoError(t, err, name)
		require.Len(t, blocks, len(want), name)
		for i, block := range blocks {
			assert.Equal(t, pem.EncodeToMemory(want[i]), pem.EncodeToMemory(block), name)
		}
	}
	for file, wantErr := range map[string]string{
		"":                                    "no PEM block",
		a + b[:30]:                            "block 2",
		a[:30] + "\n" + b:                     "block 1",
		a + strings.ReplaceAll(b, "\n", `\n`): "block 2",
		a + b[1:]:                             "only 1 of 2",
		a + utf16(b)[2:]:                      "only 1 of 2",
		utf16(a) + b:                          "only 1 of 2",
	} {
		_, err := DecodePEM([]byte(file))
		assert.ErrorContains(t, err, wantErr, "%q", file)
	}
	assert.NoError(t, CheckPlainPEM(write(t, a+b)))
	assert.ErrorContains(t, CheckPlainPEM(write(t, a+"\ufeff"+b)), "only 1 of 2")
}

func TestCheckSecret(t *testing.T) {
	t.Parallel()
	const secret = "0123456789abcdefghijklmnopqrstuv"
	for _, text := range []string{secret, secret + "\n" + secret, "a pass phrase", "pässwörd 合言葉"} {
		assert.NoError(t, CheckSecret([]byte(text)), text)
	}
	for text, want := range map[string]string{
		"\ufeff" + secret:        "byte order mark",
		utf16(secret):            "UTF-16",
		utf16("пароль"):          "UTF-16",
		utf16(secret)[2:]:        "UTF-16",
		secret + " ":             "space",
		"\t" + secret:            "space",
		secret + "\u00a0":        "space",
		secret + "\n":            "blank line",
		strings.Repeat(" ", 40):  "only whitespace",
		secret + "\r\n" + secret: `'\r'`,
		secret + "\u200b":        `'\u200b'`,
	} {
		assert.ErrorContains(t, CheckSecret([]byte(text)), want, "%q", text)
	}
}

func TestCheckSecret_AcceptsRandomBytes(t *testing.T) {
	t.Parallel()
	random, secret := rand.NewChaCha8([32]byte{}), make([]byte, 32)
	for range 2000 {
		for _, start := range []string{"", " ", "\xff\xfe", "\xfe\xff", "\ufeff"} {
			_, _ = random.Read(secret)
			copy(secret, start)
			require.NoError(t, CheckSecret(secret), "%q", secret)
		}
	}
}
