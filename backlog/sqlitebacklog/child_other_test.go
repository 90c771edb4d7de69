//go:build !unix

package sqlitebacklog

import "errors"

func dropPrivileges() error { return errors.New("dropping privileges is not supported") }
