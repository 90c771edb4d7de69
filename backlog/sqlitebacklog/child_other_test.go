//go:build !unix

package sqlitebacklog

import "errors"

func dropRights() error { return errors.New("dropping privileges is not supported") }
