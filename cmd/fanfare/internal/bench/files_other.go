//go:build !unix

package bench

// checkFileLimit does nothing on systems without RLIMIT_NOFILE.
func checkFileLimit(int) error { return nil }
