//go:build deploy

package dev_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	chart          = "helm/fanfare"
	requiredValues = "image.repository=fanfare,postgres.secretName=db,auth.secretName=auth"
)

func helm(verb, values string, args ...string) *exec.Cmd {
	return exec.Command("helm", append([]string{verb, chart, "--kube-version", "1.27.0",
		"--set", requiredValues, "--set", values}, args...)...)
}

// containerSpec holds the fields of a pod's container that the tests use.
type containerSpec struct {
	Args []string
	Env  []struct {
		Name, Value string
		From        struct {
			Secret struct{ Key string } `yaml:"secretKeyRef"`
		} `yaml:"valueFrom"`
	}
	Mounts []struct {
		Name string
		Path string `yaml:"mountPath"`
	} `yaml:"volumeMounts"`
	Liveness  probe `yaml:"livenessProbe"`
	Readiness probe `yaml:"readinessProbe"`
}

type probe struct {
	GRPC *struct{ Port, Service string }
	HTTP struct{ Port, Path string } `yaml:"httpGet"`
}

// passes runs the probe as the kubelet does, without TLS or a token.
func (p probe) passes(c *container) bool {
	if p.GRPC != nil {
		return c.command("health", p.GRPC.Service, "--server", c.ip+":"+p.GRPC.Port).Run() == nil
	}
	_, ok := httpGet("http://" + c.ip + ":" + p.HTTP.Port + p.HTTP.Path)
	return ok
}

// renderPod lints and renders the chart, and prepares the pod's environment and volumes.
func renderPod(t *testing.T, values, database string) (containerSpec, *container) {
	var deployment struct {
		Spec struct {
			Template struct {
				Spec struct{ Containers []containerSpec }
			}
		}
	}
	run(t, helm("lint", values, "--strict"))
	manifest := run(t, helm("template", values, "--show-only", "templates/deployment.yaml",
		"--set-json", `flags.max-subscriptions=2000000,flags.http-allowed-origin=["https://a.example","https://b.example"]`))
	require.NoError(t, yaml.Unmarshal([]byte(manifest), &deployment))
	spec, c := deployment.Spec.Template.Spec.Containers[0], newContainer(t)
	for _, variable := range spec.Env {
		if variable.From.Secret.Key == "url" {
			variable.Value = database
		}
		c.env = append(c.env, variable.Name+"="+variable.Value)
	}
	cert := run(t, exec.Command("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=fanfare", "-keyout", c.root+"/key"))
	volumes := map[string]map[string]string{
		"data":      {"lost+found": ""},
		"auth":      {"jwt-secret": jwtSecret},
		"tls":       {"tls.crt": cert, "tls.key": readFile(t, c.root+"/key")},
		"client-ca": {"ca.crt": cert},
	}
	for _, mount := range spec.Mounts {
		for name, content := range volumes[mount.Name] {
			writeFile(t, filepath.Join(c.root, mount.Path, name), content)
		}
	}
	return spec, c
}

func TestHelm_OnlyReadinessRequiresDatabase(t *testing.T) {
	t.Parallel()
	for name, values := range map[string]string{
		"plaintext": "",
		"TLS":       "tls.secretName=tls",
		"mTLS":      "tls.secretName=tls,tls.clientCASecretName=ca",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := pgtest.NewDatabase(t)
			proxy := pgtest.Proxy(t, database)
			proxy.Refuse()
			spec, c := renderPod(t, values, proxy.URL(database))
			server := servicetest.Launch(t, c.command(spec.Args...))
			testenv.Eventually(t, "the pod is live without a database", func() bool { return spec.Liveness.passes(c) })
			require.False(t, spec.Readiness.passes(c))
			proxy.Restore()
			testenv.Eventually(t, "the pod is ready", func() bool { return spec.Readiness.passes(c) })
			require.Equal(t, name == "plaintext", c.command("health").Run() == nil, "plaintext gRPC must work if and only if TLS is off")
			_, ok := httpGet("http://" + c.ip + ":7490/metrics")
			require.True(t, ok)
			stopAndCheckLog(t, server)
		})
	}
}

func TestHelm_SQLite(t *testing.T) {
	t.Parallel()
	const values = "store=sqlite,replicaCount=1"
	require.Contains(t, run(t, helm("template", values)), "type: Recreate")
	spec, c := renderPod(t, values, "")
	server := servicetest.Launch(t, c.command(spec.Args...))
	testenv.Eventually(t, "the pod is ready", func() bool { return spec.Readiness.passes(c) })
	require.FileExists(t, filepath.Join(c.root, spec.Mounts[0].Path, "fanfare.db"))
	stopAndCheckLog(t, server)
}

func TestHelm_DrainSettings(t *testing.T) {
	t.Parallel()
	manifests := run(t, helm("template", "drainDelaySeconds=40"))
	// The chart sets the grace period to the drain delay plus 25 seconds.
	for _, want := range []string{"--drain-delay=40s", "terminationGracePeriodSeconds: 65", "kind: PodDisruptionBudget"} {
		require.Contains(t, manifests, want)
	}
}

func TestHelm_DefaultsFitPostgreSQL(t *testing.T) {
	t.Parallel()
	spec, c := renderPod(t, "", pgtest.Start(t, "max_connections=100").URL("postgres"))
	var config struct{ Data map[string]string }
	require.NoError(t, yaml.Unmarshal([]byte(run(t, helm("template", "", "--show-only", "templates/configmap.yaml"))), &config))
	for replicas, wantWarning := range map[string]bool{config.Data["FANFARE_REPLICAS"]: false, "5": true} {
		cmd := c.command(spec.Args...)
		cmd.Env = append(cmd.Env, "FANFARE_REPLICAS="+replicas)
		server := servicetest.Launch(t, cmd)
		testenv.Eventually(t, "the pod is ready", func() bool { return spec.Readiness.passes(c) })
		server.Kill()
		require.Equal(t, wantWarning, strings.Contains(server.Log(), "may need more connections"), replicas)
	}
}

func TestHelm_GoMemoryLimit(t *testing.T) {
	t.Parallel()
	for values, want := range map[string]string{
		`{}`:                                          "1717986918",
		`resources: {limits: {memory: 1.5Gi}}`:        "1288490188",
		`resources: {limits: {memory: 500M}}`:         "400000000",
		`resources: {limits: {memory: 3000000000}}`:   "2400000000",
		`resources: {limits: {memory: "1e9"}}`:        "800000000",
		`resources: {limits: null}`:                   "",
		`resources: null`:                             "",
		`extraEnv: [{name: GOMEMLIMIT, value: 1GiB}]`: "1GiB",
	} {
		manifest := run(t, helm("template", "", "--values", writeFile(t, t.TempDir()+"/values.yaml", values)))
		var got string
		for _, match := range regexp.MustCompile(`GOMEMLIMIT"?, ?"?value"?: ?"(.*?)"`).FindAllStringSubmatch(manifest, -1) {
			got += match[1]
		}
		require.Equal(t, want, got, values)
	}
}

// Helm reads numbers in a values file as floats, unlike those in --set.
func TestHelm_NumericTag(t *testing.T) {
	t.Parallel()
	for tag, want := range map[string]string{
		"20261226":          `image: "fanfare:20261226"`,
		"1.5":               `image: "fanfare:1.5"`,
		"20261226123000001": "image.tag must be quoted",
	} {
		out, _ := helm("template", "", "--values", writeFile(t, t.TempDir()+"/values.yaml", "image: {tag: "+tag+"}")).CombinedOutput()
		require.Contains(t, string(out), want)
	}
}

func TestHelm_ConvertsAnnotationsAndAcceptsNullFlags(t *testing.T) {
	t.Parallel()
	values := writeFile(t, t.TempDir()+"/values.yaml", "{podAnnotations: {port: 7490, scrape: true}, flags: null}")
	out, err := helm("template", "", "--values", values).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), `{"port":"7490","scrape":"true"}`)
}

func TestHelm_Subchart(t *testing.T) {
	t.Parallel()
	parent := t.TempDir()
	require.NoError(t, os.CopyFS(parent+"/charts/fanfare", os.DirFS(chart)))
	writeFile(t, parent+"/Chart.yaml", `{apiVersion: v2, name: app, version: 1.0.0, dependencies: [{name: fanfare, version: "*", condition: fanfare.enabled}]}`)
	writeFile(t, parent+"/values.yaml", `
global: {region: eu}
fanfare: {enabled: true, replicaCount: "4", image: {repository: fanfare}, postgres: {secretName: db}, auth: {secretName: auth}}`)
	require.Contains(t, run(t, exec.Command("helm", "template", parent, "--kube-version", "1.27.0")), "replicas: 4")
}

func TestHelm_JWKSRequiresAudienceOrIssuer(t *testing.T) {
	t.Parallel()
	for values, valid := range map[string]bool{
		"auth.secretName=":                                             false,
		"flags.jwt-audience=":                                          false,
		"extraEnv[0].name=TZ,extraEnv[0].value=UTC":                    false,
		"extraEnv[0].name=FANFARE_JWT_AUDIENCE":                        false,
		"flags.jwt-audience=shop":                                      true,
		"flags.jwt-issuer=https://id":                                  true,
		"extraEnv[0].name=FANFARE_JWT_AUDIENCE,extraEnv[0].value=shop": true,
		"extraEnv[0].name=FANFARE_JWT_ISSUER,extraEnv[0].valueFrom.secretKeyRef.key=iss": true,
	} {
		out, err := helm("template", "flags.jwt-jwks-url=https://id/keys,"+values).CombinedOutput()
		require.Equal(t, valid, err == nil, "%s: %s", values, out)
		if !valid {
			require.Contains(t, string(out), "flags.jwt-audience")
		}
	}
}

func TestHelm_RejectsEmptyClaimFlags(t *testing.T) {
	t.Parallel()
	const jwks = "flags.jwt-jwks-url=https://id/keys,flags.jwt-issuer=https://id"
	for _, c := range []struct {
		values, audience string
		valid            bool
	}{
		{jwks, `""`, false},
		{jwks, `[""]`, false},
		{jwks, `null`, false},
		{jwks, `"[]"`, false}, // what --set makes of []
		{jwks, `[]`, true},
		{requiredValues, `null`, false},
		{requiredValues, `""`, true}, // with static keys, the server only warns
	} {
		out, err := helm("template", c.values, "--set-json", "flags.jwt-audience="+c.audience).CombinedOutput()
		require.Equal(t, c.valid, err == nil, "%+v: %s", c, out)
		if !c.valid {
			require.Contains(t, string(out), "flags.jwt-audience is empty")
		} else if c.values == jwks {
			require.NotContains(t, string(out), "--jwt-audience")
		}
	}
}

func TestHelm_RejectsInvalidValues(t *testing.T) {
	t.Parallel()
	for values, want := range map[string]string{
		"store=sqlite,replicaCount=2":       "SQLite allows only one replica",
		"store=mysql":                       "store",
		"flags.store=sqlite:":               "flags.store",
		"flags.tls-cert-file=a":             "flags.tls-cert-file",
		"flags.migrate=false":               "flags.migrate",
		"drainDelaySeconds=5s":              "drainDelaySeconds",
		"replicas=3":                        "replicas",
		"tls.secret=tls":                    "secret",
		"postgres.connectionsPerReplica=19": "connectionsPerReplica",
		"auth.secretName=":                  "authentication is required",
		"postgres.secretName=":              "postgres.secretName",
		"image.repository=":                 "image.repository",
		"tls.clientCASecretName=ca":         "requires tls.secretName",
	} {
		out, err := helm("template", values).CombinedOutput()
		require.Error(t, err, values)
		require.Contains(t, string(out), want)
	}
}
