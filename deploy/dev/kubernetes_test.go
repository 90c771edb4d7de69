//go:build deploy

package dev_test

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// startKubernetes starts an API server without controllers or nodes, and returns the path
// of its kubeconfig file.
func startKubernetes(t *testing.T) string {
	dir, ip := t.TempDir(), testenv.FreeIP(t)
	etcd := "http://" + ip + ":2379"
	servicetest.Launch(t, exec.Command("etcd", "--data-dir", dir+"/etcd", "--unsafe-no-fsync",
		"--listen-client-urls", etcd, "--advertise-client-urls", etcd, "--listen-peer-urls", "http://"+ip+":2380"))
	run(t, exec.Command("openssl", "genrsa", "-out", dir+"/key", "2048"))
	servicetest.Launch(t, exec.Command("kube-apiserver", "--etcd-servers", etcd, "--cert-dir", dir,
		"--bind-address", ip, "--advertise-address", ip, "--endpoint-reconciler-type", "none",
		"--service-cluster-ip-range", "10.0.0.0/24", "--service-account-issuer", "https://kubernetes.default.svc",
		"--service-account-key-file", dir+"/key", "--service-account-signing-key-file", dir+"/key",
		"--token-auth-file", writeFile(t, dir+"/tokens", "secret,admin,admin,system:masters")))
	config := writeFile(t, dir+"/kubeconfig", fmt.Sprintf(`
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: "https://%s:6443", insecure-skip-tls-verify: true}}]
users: [{name: test, user: {token: secret}}]`, ip))
	require.Eventually(t, func() bool {
		return exec.Command("kubectl", "--kubeconfig", config, "get", "--raw", "/readyz").Run() == nil
	}, 3*time.Minute, time.Second, "the API server is ready")
	return config
}

// namespace is a Kubernetes namespace that enforces the "restricted" Pod Security level.
type namespace struct {
	t                *testing.T
	kubeconfig, name string
}

func newNamespace(t *testing.T, kubeconfig, name string) namespace {
	n := namespace{t, kubeconfig, name}
	n.kubectl("create", "namespace", name)
	n.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
	n.kubectl("create", "serviceaccount", "default") // normally created by a controller
	return n
}

func (n namespace) command(program string, args ...string) *exec.Cmd {
	return exec.Command(program, append([]string{"--kubeconfig", n.kubeconfig, "--namespace", n.name}, args...)...)
}

func (n namespace) kubectl(args ...string) string {
	n.t.Helper()
	return run(n.t, n.command("kubectl", args...))
}

// deploy installs or upgrades the release "fanfare".
func (n namespace) deploy(chart string, args ...string) {
	n.t.Helper()
	run(n.t, n.command("helm", append([]string{"upgrade", "--install", "fanfare", chart, "--set", requiredValues}, args...)...))
}

// deployment returns a field of the release's Deployment.
func (n namespace) deployment(path string) string {
	n.t.Helper()
	return n.kubectl("get", "deployment/fanfare", "--output", "jsonpath={"+path+"}")
}

// admitPod submits the Deployment's pod for admission. Pod Security rejects only pods, so
// creating the Deployment proves nothing.
func (n namespace) admitPod() error {
	cmd := n.command("kubectl", "create", "--dry-run=server", "--filename", "-")
	cmd.Stdin = strings.NewReader(`{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "fanfare"}, "spec": ` + n.deployment(".spec.template.spec") + "}")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// checkIngress checks which paths the Ingress "fanfare" routes to the HTTP port. No controller runs,
// so it matches paths itself, by the rules of the Ingress API.
func (n namespace) checkIngress() {
	public := []string{"/v1/events", "/v1/events/orders/7", "/v1/watch", "/v1/presence", "/fanfare.js"}
	private := []string{"/", "/console/", "/healthz", "/metrics", "/v1/streams", "/fanfare.v1.FanfareService/Publish"}
	rules := n.kubectl("get", "ingress/fanfare", "--output",
		`jsonpath={range .spec.rules[*].http.paths[*]}{.path} {.pathType} {.backend.service.name} {.backend.service.port.name}{"\n"}{end}`)
	var routed []string
	for rule := range strings.Lines(rules) {
		var rulePath, pathType, service, port string
		_, err := fmt.Sscan(rule, &rulePath, &pathType, &service, &port)
		require.NoError(n.t, err)
		require.Equal(n.t, "7480", n.kubectl("get", "service", service, "--output", `jsonpath={.spec.ports[?(@.name=="`+port+`")].port}`))
		for _, path := range slices.Concat(public, private) {
			if path == rulePath || pathType != "Exact" && strings.HasPrefix(path, strings.TrimSuffix(rulePath, "/")+"/") {
				routed = append(routed, path)
			}
		}
	}
	require.ElementsMatch(n.t, public, routed)
}

func TestKubernetes(t *testing.T) {
	t.Parallel()
	kubeconfig := startKubernetes(t)

	t.Run("scale", func(t *testing.T) {
		n := newNamespace(t, kubeconfig, "scale")
		n.deploy(chart)
		require.NoError(t, n.admitPod())
		require.Equal(t, "None,,fanfare", n.kubectl("get", "service/fanfare-headless", "--output",
			`jsonpath={.spec.clusterIP},{.spec.publishNotReadyAddresses},{.spec.selector.app\.kubernetes\.io/instance}`))
		template := n.deployment(".spec.template")
		upgrade := func(wantReplicas string, args ...string) {
			t.Helper()
			n.deploy(chart, args...)
			require.Equal(t, wantReplicas, n.deployment(".spec.replicas"))
			require.Equal(t, template, n.deployment(".spec.template"), "a new template replaces every pod")
		}
		upgrade("4", "--set", "replicaCount=4")
		require.Equal(t, "6", n.kubectl("get", "configmap/fanfare-replicas", "--output", "jsonpath={.data.FANFARE_REPLICAS}"))

		// Only server-side apply, which Helm 3 lacks, records that the count has a new owner.
		n.kubectl("scale", "deployment/fanfare", "--replicas", "5")
		if strings.HasPrefix(run(t, exec.Command("helm", "version", "--short")), "v3.") {
			upgrade("4", "--set", "replicaCount=4")
			upgrade("3", "--set", "replicaCount=3")
		} else {
			upgrade("5", "--set", "replicaCount=4")
			upgrade("3", "--set", "replicaCount=3", "--force-conflicts")
		}

		// An autoscaler writes to the same subresource as "kubectl scale".
		upgrade("3", "--set", "replicaCount=")
		n.kubectl("scale", "deployment/fanfare", "--replicas", "7")
		upgrade("7", "--set", "replicaCount=null")
		n.kubectl("get", "poddisruptionbudget/fanfare")
	})

	t.Run("upgrade from the previous release", func(t *testing.T) {
		previousChart := os.Getenv("FANFARE_TEST_PREVIOUS_CHART")
		require.NotEmpty(t, previousChart, "FANFARE_TEST_PREVIOUS_CHART is not set; run make test-deploy")
		for name, tt := range map[string]struct {
			values, flag, wantReplicas string
		}{
			"defaults": {"", "--reset-values", "2"},
			"reuse":    {"tls.secretName=tls", "--reuse-values", "2"},
			"sqlite":   {"store=sqlite,replicaCount=1", "--reset-values", "1"},
			"stopped":  {"replicaCount=3", "--reuse-values", "3"},
		} {
			n := newNamespace(t, kubeconfig, name)
			n.deploy(previousChart, "--set", tt.values)
			const security = "..securityContext"
			before := n.deployment(".spec.template.spec" + security)
			if name == "stopped" { // as in the installation guide, but no controller runs that could cascade
				n.kubectl("delete", "deployment", "fanfare")
			}
			n.deploy(chart, "--set", tt.values, "--set", "image.tag=new", tt.flag)
			require.NoError(t, n.admitPod(), name)
			require.Equal(t, "fanfare:new", n.deployment(".spec.template.spec.containers[0].image"), name)
			require.Equal(t, tt.wantReplicas, n.deployment(".spec.replicas"), name)
			after := n.deployment(".spec.template.spec" + security)
			require.Equal(t, "65532", n.deployment(".spec.template.spec.containers[0].securityContext.runAsGroup"), name)
			require.Equal(t, before, after, name)
		}
	})

	t.Run("examples of the installation guide", func(t *testing.T) {
		example := func(text string) string {
			return writeFile(t, t.TempDir()+"/example.yaml", testenv.ReadDoc(t, "docs/operations/installation.md").Block(t, "yaml", text))
		}
		n := newNamespace(t, kubeconfig, "guide")
		n.deploy(chart, "--values", example("extraVolumes"))
		require.NoError(t, n.admitPod())
		require.Contains(t, n.deployment("..volumeMounts[*].mountPath"), "/etc/database-ca")
		n.kubectl("apply", "--filename", example("kind: Ingress"))
		n.checkIngress()
	})

	t.Run("pod settings", func(t *testing.T) {
		n := newNamespace(t, kubeconfig, "settings")
		n.kubectl("create", "priorityclass", "high", "--value", "1000")
		n.deploy(chart, "--values", writeFile(t, t.TempDir()+"/values.yaml", `
serviceAccount: {create: true, annotations: {role: database}}
podLabels: {build: 20261226}
priorityClassName: high
podSecurityContext: {runAsUser: 1000000, runAsGroup: 2000, fsGroup: null}
securityContext: {readOnlyRootFilesystem: false}
topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]
initContainers: [{name: init, image: init, securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}]
extraContainers: [{name: proxy, image: proxy, securityContext: *restricted}]`))
		require.NoError(t, n.admitPod())
		for path, want := range map[string]string{
			"metadata.labels.build":   "20261226",
			"spec.serviceAccountName": "fanfare",
			"spec.priorityClassName":  "high",
			"spec.securityContext":    `{"runAsGroup":2000,"runAsNonRoot":true,"runAsUser":1000000,"seccompProfile":{"type":"RuntimeDefault"}}`,
			"spec.containers[0].securityContext.readOnlyRootFilesystem": "false",
			"spec.containers[0].securityContext.runAsGroup":             "",
			"spec.topologySpreadConstraints[*].topologyKey":             "zone",
			"spec.initContainers[*].name":                               "init",
			"spec.containers[*].name":                                   "fanfare proxy",
		} {
			require.Equal(t, want, n.deployment(".spec.template."+path), path)
		}
		require.Equal(t, "database", n.kubectl("get", "serviceaccount/fanfare", "--output", "jsonpath={.metadata.annotations.role}"))

		n.deploy(chart, "--set", "podSecurityContext.runAsNonRoot=false")
		require.ErrorContains(t, n.admitPod(), `violates PodSecurity "restricted`)
	})
}
