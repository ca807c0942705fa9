//! Runs nginx, HAProxy and unbound through the default deny guide, with dnsmasq as their resolver.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_model::Family;
use tartan_scenarios::lookups::{ALLOWED_TIMEOUT, Stub};
use tartan_scenarios::policies::add_pods;
use tartan_scenarios::{Lab, inside, outside_address, wait_until};

use crate::testbed::{RESOLVER, stage_default_deny};

const GRACE: Duration = Duration::from_secs(4);
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PORT: u16 = 8080;

/// The CNAME record outlives the addresses of its target, so unbound asks for the target again.
const DNSMASQ: &str = "no-resolv\nno-hosts\nuser=root\npid-file=\nlog-facility=/dev/null\nlocal=/example/\nlocal-ttl=1
addn-hosts=FOLDER/hosts\ncname=www.pay.example,edge.cdn.example,300\nsrv-host=_db._tcp.pay.example,db.pay.example,8080,0,256\n";
const NGINX: &str = "daemon off; master_process off; pid FOLDER/NAME.pid; events {}
http { access_log off; server { listen 8080; location / { ACTION; } } }";
const HAPROXY: &str = "resolvers dns\n nameserver outside 192.0.2.2:53
listen db\n bind :8080\n timeout connect 5s\n timeout client 5s\n timeout server 5s\n retries 0
 server-template s 1 _db._tcp.pay.example resolvers dns init-addr none resolve-prefer ipv4\n";
const UNBOUND: &str =
    "server:\n username: ''\n chroot: ''\n pidfile: ''\n use-syslog: no\n module-config: iterator
 tcp-upstream: TCP\nforward-zone:\n name: .\n forward-addr: 192.0.2.2\n";

/// A program in a namespace of the lab, which ends when this is dropped.
struct Daemon(Child);

impl Daemon {
    /// Runs `command` with the path of its configuration as the last argument.
    fn start(lab: &Lab, place: &str, command: &str, configuration: &str) -> Daemon {
        let folder = lab.file("n1", "").display().to_string();
        let name = format!("{place}-{}", command.split(' ').next().unwrap());
        let file = format!("{folder}/{name}.conf");
        std::fs::write(&file, configuration.replace("FOLDER", &folder).replace("NAME", &name)).unwrap();
        let script = format!("mount --bind {folder}/resolv.conf /etc/resolv.conf && exec {command} {file}");
        Daemon(
            Command::new("ip")
                .args(["netns", "exec", &lab.netns_name(place), "sh", "-c", &script])
                .spawn()
                .unwrap(),
        )
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn write_hosts(lab: &Lab, edge: u32) {
    let [api, db, edge] = [1, 2, edge].map(outside_address);
    let new = lab.file("n1", "hosts.new");
    std::fs::write(&new, format!("{api} api.pay.example\n{db} db.pay.example\n{edge} edge.cdn.example\n"))
        .unwrap();
    std::fs::rename(new, lab.file("n1", "hosts")).unwrap();
}

/// Sends an HTTP request through the program in a pod, or to the address that its unbound returns.
fn request(lab: &Lab, pod: &str) -> io::Result<()> {
    inside(&lab.netns(&format!("default_{pod}")), || {
        let mut server = LOCALHOST;
        if pod.starts_with("unbound") {
            let addresses = Stub::udp(LOCALHOST, ALLOWED_TIMEOUT).resolve("www.pay.example", Family::Ipv4)?;
            server = *addresses.first().ok_or_else(|| io::Error::other("no address"))?;
        }
        let mut stream = TcpStream::connect_timeout(&(server, PORT).into(), ALLOWED_TIMEOUT)?;
        stream.set_read_timeout(Some(ALLOWED_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(io::Error::other(response)) }
    })
}

fn follow_the_guide(lab: &Lab) {
    thread::sleep(3 * GRACE);
    let policies = stage_default_deny(lab);
    assert!(!policies.contains("198.18."), "all servers are allowed by name: {policies}");
    let check = lab.verb_for_all_nodes(&["denied", "--staged"]).ok();
    assert!(check.stderr.contains("no observed traffic would be denied"), "{check:?}");
    lab.verb_for_all_nodes(&["policy", "promote"]).ok();
    thread::sleep(3 * GRACE);
}

#[test]
fn no_request_fails_on_the_way_to_default_deny() {
    let grace = GRACE.as_secs();
    let options = format!(
        "--preset canal --nodes 1 --pods 0 --set trustedResolvers=[{RESOLVER}] --set lookupGraceSeconds={grace}"
    );
    let lab = Lab::up("t-clients", &Vec::from_iter(options.split(' ')));
    lab.add_outside_addresses();
    let pods = ["nginx", "haproxy", "unbound", "unbound-tcp"];
    pods.iter().for_each(|pod| add_pods(&lab, &[&format!("{pod}@n1")]));
    std::fs::write(lab.file("n1", "resolv.conf"), format!("nameserver {RESOLVER}\n")).unwrap();
    write_hosts(&lab, 10);
    let dnsmasq = Daemon::start(&lab, "outside", "dnsmasq -k -C", DNSMASQ);
    let _server =
        Daemon::start(&lab, "outside", "nginx -e stderr -c", &NGINX.replace("ACTION", "return 200"));
    wait_until("the servers listen", ALLOWED_TIMEOUT, || {
        inside(&lab.netns("outside"), || {
            [53, PORT].iter().all(|port| TcpStream::connect((RESOLVER, *port)).is_ok())
        })
    });
    let proxy = NGINX.replace("ACTION", "proxy_pass http://api.pay.example:8080");
    let _clients = [
        Daemon::start(&lab, "default_nginx", "nginx -e stderr -c", &proxy),
        Daemon::start(&lab, "default_haproxy", "haproxy -n 100 -db -f", HAPROXY),
        Daemon::start(&lab, "default_unbound", "unbound -d -c", &UNBOUND.replace("TCP", "no")),
        Daemon::start(&lab, "default_unbound-tcp", "unbound -d -c", &UNBOUND.replace("TCP", "yes")),
    ];
    for pod in pods {
        wait_until(pod, ALLOWED_TIMEOUT, || request(&lab, pod).is_ok());
    }
    let start = Instant::now();
    let rotate_and_request = || {
        write_hosts(&lab, 10 + start.elapsed().as_secs() as u32);
        kill(Pid::from_raw(dnsmasq.0.id().cast_signed()), Signal::SIGHUP).unwrap();
        thread::sleep(Duration::from_millis(100));
        for pod in pods {
            request(&lab, pod).unwrap_or_else(|error| panic!("{pod} after {:?}: {error}", start.elapsed()));
        }
    };
    thread::scope(|scope| {
        let guide = scope.spawn(|| follow_the_guide(&lab));
        while !guide.is_finished() {
            rotate_and_request();
        }
    });
    assert_eq!(lab.ask("n1", &["denied"]), serde_json::json!([]));
    let explain =
        |server| lab.verb("n1", &["explain", "nginx", &format!("{}:{PORT}", outside_address(server))]);
    assert!(explain(1).ok().stdout.contains("is renewed"));
    assert_eq!(explain(2).code, 1);

    // unbound keeps its CNAME record and its TCP connection while the agent restarts. Only the alias is allowed from now on.
    let policies = lab.verb("n1", &["get", "networkpolicy.projectcalico.org", "-o", "yaml"]).ok().stdout;
    tartan_scenarios::policies::apply(&lab, &policies.replace("edge.cdn.example", "unused.example"));
    lab.end_agent("n1", Signal::SIGTERM);
    lab.start_healthy("n1");
    (0..40).for_each(|_| rotate_and_request());
}
