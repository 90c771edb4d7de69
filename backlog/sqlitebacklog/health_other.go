//go:build !unix

package sqlitebacklog

// checkAccess does nothing on non-Unix systems, where the file mode check in
// Store.checkWritable is sufficient.
func checkAccess(string) error { return nil }
