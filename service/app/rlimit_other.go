//go:build !unix

package app

func openFileLimit() (files int, known bool) { return 0, false }
