//go:build e2e && compat

package console_test

import (
	"testing"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

func TestMainPath_Firefox(t *testing.T) {
	runMainPath(t, func(url string) { servicetest.Launch(t, browsertest.Firefox(t, url)) })
}

func TestMainPath_WebKit(t *testing.T) {
	runMainPath(t, func(url string) { servicetest.Launch(t, browsertest.WebKit(t, url)) })
}
