//! The check of members that answer only over connections (G-59).

use crate::support::{TestCluster, address, identity, key};
use ztransport_gossip::member::REACH_STREAM;
use ztransport_gossip::random::Random;
use ztransport_gossip::wire::Address;
use ztransport_gossip::{Dialled, NetworkFault, Node, Settings, Via};

/// A joined cluster whose network can fail. Every connection seems to be dialled by the sender.
struct Network {
    cluster: TestCluster,
    udp_loss_percent: u64,
    /// The last octet of the IP address from which each member's connections come.
    sources: Vec<u8>,
    /// A member whose connections carry nothing, as if its event loop were blocked.
    blocked: Option<usize>,
    /// The result of every dial; by default the member itself answers.
    dialled: Option<Dialled>,
    dials: usize,
    /// The faults that the first member has found.
    faults: Vec<NetworkFault>,
    random: Random,
}

impl Network {
    fn of(cluster: TestCluster) -> Self {
        Self {
            sources: (1..=cluster.nodes.len() as u8).collect(),
            cluster,
            udp_loss_percent: 0,
            blocked: None,
            dialled: None,
            dials: 0,
            faults: Vec::new(),
            random: Random::new(7),
        }
    }

    fn without_udp(count: u8) -> Self {
        let member = |number| {
            let mut identity = identity(number, key(1));
            identity.reach = REACH_STREAM;
            let now = ztransport_gossip::Time::ZERO;
            let mut node = Node::new(Settings::default(), &identity, now).expect("a valid member");
            node.join(now, &[address(1)]).expect("a valid member");
            node
        };
        let mut cluster = TestCluster::of((1..=count).map(member).collect());
        cluster.exchange();
        Self::of(cluster)
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 20 {
            self.cluster.now = self.cluster.now.after_millis(50);
            for (index, node) in self.cluster.nodes.iter_mut().enumerate() {
                node.handle_timeout(self.cluster.now);
                if let Some(member) = node.poll_dial() {
                    let itself = || Dialled::Node(member.name.to_string());
                    node.handle_dialled(
                        member.sid,
                        self.dialled.clone().or_else(|| Some(itself())),
                    );
                    self.dials += usize::from(index == 0);
                }
            }
            while (0..self.sources.len()).any(|from| self.deliver(from)) {}
            self.faults
                .extend(self.cluster.nodes[0].poll_network_fault());
        }
    }

    fn deliver(&mut self, from: usize) -> bool {
        let (nodes, now, mut bytes) = (&mut self.cluster.nodes, self.cluster.now, Vec::new());
        let Some(sent) = nodes[from].poll_transmit(&mut bytes) else {
            return false;
        };
        let to = usize::from(sent.to.octets()[15]) - 1;
        let source = |port| Address::v4([10, 0, 0, self.sources[from]], port);
        let is_blocked = self.blocked.is_some_and(|one| one == from || one == to);
        let _ = match sent.via {
            Via::Datagram if self.random.below(100) < self.udp_loss_percent => Ok(()),
            Via::Datagram => nodes[to].handle_datagram(now, source(7_000), &mut bytes),
            Via::Stream if is_blocked => Ok(()),
            Via::Stream => nodes[to].handle_streamed(now, source(50_000), &mut bytes),
        };
        true
    }

    fn deaths(&self) -> u64 {
        let nodes = self.cluster.nodes.iter();
        nodes.map(|node| node.statistics().deaths).sum()
    }
}

#[test]
fn g_59_lost_udp_is_reported_once_for_each_member_and_fails_none() {
    let mut network = Network::of(TestCluster::joined(3));
    network.udp_loss_percent = 100;
    network.run(10);
    assert_eq!(network.faults.len(), 1);
    network.run(200);
    assert_eq!((network.faults.len(), network.dials), (2, 2));
    for NetworkFault { member, dialled } in &network.faults {
        assert_eq!(*dialled, Dialled::Node(member.name.to_string()));
    }
    assert_eq!(network.deaths(), 0);
}

#[test]
fn g_59_random_loss_causes_no_dial_and_no_report() {
    let mut network = Network::of(TestCluster::joined(3));
    network.udp_loss_percent = 10;
    network.run(600);
    assert_eq!((network.faults.len(), network.dials), (0, 0));
}

#[test]
fn g_59_a_fault_of_many_members_causes_few_dials_and_reports() {
    let mut network = Network::of(TestCluster::joined(16));
    network.udp_loss_percent = 100;
    network.dialled = Some(Dialled::Failed("refused".to_owned()));
    network.run(120);
    assert!((5..=7).contains(&network.dials), "{}", network.dials);
    assert!(network.faults.len() <= network.dials);
    assert_eq!(network.deaths(), 0);
}

#[test]
fn g_59_without_udp_an_address_is_dialled_once_and_again_when_its_member_has_moved() {
    let mut network = Network::without_udp(2);
    network.run(60);
    assert_eq!((network.faults.len(), network.dials), (0, 1));
    let other = Dialled::Node("other".to_owned());
    network.dialled = Some(other.clone());
    network.sources[1] = 99;
    network.run(60);
    assert_eq!((network.faults.len(), network.dials), (1, 2));
    assert_eq!(network.faults[0].dialled, other);
}

#[test]
fn g_59_a_failed_dial_is_not_reported_if_the_member_has_stopped_answering() {
    let mut network = Network::without_udp(2);
    network.dialled = Some(Dialled::Failed("timed out".to_owned()));
    for _ in 0..10 {
        network.run(1);
        network.blocked = (network.dials > 0).then_some(1);
    }
    assert_eq!((network.faults.len(), network.dials), (0, 1));
}
