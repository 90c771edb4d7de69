//go:build !unix

package sqlitebacklog

// checkWriteAccess does nothing on non-Unix systems, where the file mode check in
// Store.checkWritable is sufficient.
func checkWriteAccess(string) error { return nil }
