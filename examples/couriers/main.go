// Command couriers serves a live map of simulated couriers. It also starts a Fanfare server.
//
// fleet.go publishes the positions, and static/couriers.js shows them.
package main

import (
	"embed"

	"github.com/fanfare-io/fanfare/examples/internal/launch"
)

//go:embed static
var static embed.FS

var page = launch.Page{Name: "couriers", Port: 7496, Static: static, SetupSQL: policySQL, Simulate: simulate}

func main() { page.Main() }
