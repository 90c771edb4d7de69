//go:build !unix

package turns

import "runtime"

func yield() { runtime.Gosched() }
