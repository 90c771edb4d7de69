package main

import (
	"debug/elf"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// The program is one file that needs no other.
func TestOneStaticFile(t *testing.T) {
	path, err := binary()
	require.NoError(t, err)
	f, err := elf.Open(path)
	require.NoError(t, err)
	defer f.Close()
	for _, program := range f.Progs {
		if program.Type == elf.PT_INTERP || program.Type == elf.PT_DYNAMIC {
			t.Errorf("%s has a segment %s: it is linked dynamically", path, program.Type)
		}
	}
	if info, err := os.Stat(path); err == nil {
		t.Logf("%d bytes", info.Size())
	}
	if libraries, err := f.ImportedLibraries(); err == nil && len(libraries) > 0 {
		t.Errorf("%s needs %q", path, libraries)
	}
}
