//go:build !unix

package bench

// checkFileLimit does nothing on systems without RLIMIT_NOFILE.
func needFiles(int) error { return nil }
