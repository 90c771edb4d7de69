//go:build !unix

package sqlitebacklog

// checkAccess does nothing: on these systems the file mode check is sufficient.
func checkAccess(string) error { return nil }
