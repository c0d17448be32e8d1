//! Callers and instances in virtual time, with delays, crashes, stalls and clients that give up. The decisions are those of
//! the product; what the sidecars do with sockets is modelled here.

mod cases;
mod instance;

use std::{collections::BTreeMap, time::Duration};

use self::instance::Instance;
use super::{
    wire::{Answer, Offer, Question},
    *,
};
use crate::{
    balance::{BalanceParams, Balancer, Candidate, Rival},
    ewma::Standing,
    load::Length,
    usual::RequestKind,
};
use outrigger_types::{Mono, Priority};

/// A mesh and its traffic. Times are seconds.
#[derive(Clone, Copy, Debug)]
struct Setting {
    callers: usize,
    instances: usize,
    /// Of each application.
    workers: u32,
    /// Whether the sidecars know that number.
    is_limited: bool,
    job: f64,
    /// One way; each message takes between half and one and a half of it.
    delay: f64,
    patience: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Served(f64),
    Rejected,
    GaveUp,
    /// Its caller, or the instance that had it, has crashed.
    Lost,
}

struct Request {
    caller: usize,
    arrived: f64,
    work: f64,
    patience: f64,
    phase: Phase,
    runs: u32,
    messages: u32,
    waiting_since: Option<f64>,
    /// Its questions that are open, with their instances.
    questions: BTreeMap<u32, usize>,
}

enum Phase {
    New,
    Sent(usize),
    Asking { asked: Vec<(usize, u32, Option<Load>)> },
    Offering(Offers),
    Ended(End),
}

/// A connection between two sidecars. Its number changes when it breaks.
#[derive(Clone, Copy, Default)]
struct Link {
    number: u32,
    /// When its last message in each direction arrives.
    due: [f64; 2],
}

#[derive(Clone, Copy, Debug)]
enum ToInstance {
    Request(usize, Condition),
    Cancel(usize),
    Question(Question),
}

#[derive(Clone, Copy, Debug)]
enum ToCaller {
    Response(usize),
    Declined(usize, Declined),
    Answer(u32, Answer),
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Arrive(usize),
    GiveUp(usize),
    Renew(usize),
    AtInstance((usize, usize, u32), ToInstance),
    AtCaller((usize, usize, u32), ToCaller),
    Finish { instance: usize, life: u32, request: usize },
    Tick,
    CrashInstance(usize),
    CrashCaller(usize),
    Stall(usize, f64),
}

/// An instance as a caller sees it.
struct Endpoint(u32);

impl Candidate for Endpoint {
    fn eligible(&self, _now: Mono) -> bool {
        true
    }

    fn weight(&self) -> u32 {
        1
    }

    fn in_flight(&self) -> u32 {
        self.0
    }

    fn standing(&self, _now: Mono) -> Standing {
        Standing::steady(1.0)
    }

    fn hash_identity(&self) -> &str {
        ""
    }
}

struct Caller {
    endpoints: Vec<Endpoint>,
    asking: Asking,
    links: Vec<Link>,
    stalled_until: f64,
}

struct World {
    setting: Setting,
    rng: fastrand::Rng,
    now: f64,
    events: BTreeMap<(Mono, u64), (f64, Event)>,
    serial: u32,
    requests: Vec<Request>,
    /// The request of each open question.
    questions: BTreeMap<u32, usize>,
    callers: Vec<Caller>,
    instances: Vec<Instance>,
    /// Each client sends its next request when the last has ended, until this time.
    loops_until: f64,
}

fn mono(seconds: f64) -> Mono {
    Mono::ZERO.after(Duration::from_secs_f64(seconds + 100.0))
}

impl World {
    fn new(setting: Setting, seed: u64) -> Self {
        let caller = |_| Caller {
            endpoints: (0..setting.instances).map(|_| Endpoint(0)).collect(),
            asking: Asking::default(),
            links: vec![Link::default(); setting.instances],
            stalled_until: 0.0,
        };
        Self {
            setting,
            rng: fastrand::Rng::with_seed(seed),
            now: 0.0,
            events: BTreeMap::new(),
            serial: 0,
            requests: Vec::new(),
            questions: BTreeMap::new(),
            callers: (0..setting.callers).map(caller).collect(),
            instances: (0..setting.instances).map(|_| Instance::new(&setting, 0)).collect(),
            loops_until: 0.0,
        }
    }

    fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.rng.f64()).ln()
    }

    fn add_request(&mut self, caller: usize, arrived: f64, work: f64) {
        self.schedule(arrived, Event::Arrive(self.requests.len()));
        self.requests.push(Request {
            caller,
            arrived,
            work,
            patience: self.setting.patience,
            phase: Phase::New,
            runs: 0,
            messages: 0,
            waiting_since: None,
            questions: BTreeMap::new(),
        });
    }

    /// Adds requests at random times, for this share of what the instances can do.
    fn add_traffic(&mut self, load: f64, seconds: f64) {
        let Setting { callers, instances, workers, job, .. } = self.setting;
        let mut at = 0.0;
        while at < seconds {
            at += self.exponential(job / (load * instances as f64 * f64::from(workers)));
            let (caller, work) = (self.rng.usize(0..callers), self.exponential(job));
            self.add_request(caller, at, work);
        }
    }

    fn schedule(&mut self, at: f64, event: Event) {
        self.serial += 1;
        self.events.insert((mono(at), self.serial.into()), (at, event));
    }

    /// Runs until nothing is left to do, and checks that every request has ended and every slot is free.
    fn run(&mut self) -> Vec<End> {
        self.schedule(0.0, Event::Tick);
        while let Some((_, (at, event))) = self.events.pop_first() {
            self.now = at;
            assert!(at < 100_000.0, "a request is starved");
            match self.caller_of(&event).map(|caller| self.callers[caller].stalled_until) {
                Some(until) if until > at => self.schedule(until, event),
                _ => self.handle(event),
            }
        }
        assert!(self.instances.iter().all(Instance::is_empty), "a slot is lost");
        let end = |request: &Request| match request.phase {
            Phase::Ended(end) => end,
            _ => panic!("a request has no end"),
        };
        self.requests.iter().map(end).collect()
    }

    fn caller_of(&self, event: &Event) -> Option<usize> {
        match *event {
            Event::Arrive(id) | Event::GiveUp(id) | Event::Renew(id) => Some(self.requests[id].caller),
            Event::AtCaller((caller, ..), _) => Some(caller),
            _ => None,
        }
    }

    fn handle(&mut self, event: Event) {
        let is_open = |(caller, instance, number): (usize, usize, u32)| {
            self.callers[caller].links[instance].number == number
        };
        match event {
            Event::Arrive(id) => self.arrive(id),
            Event::GiveUp(id) => self.end(id, End::GaveUp),
            Event::Renew(id) => self.renew(id),
            Event::AtInstance(link, message) if is_open(link) => self.at_instance(link.1, link.0, message),
            Event::AtCaller(link, message) if is_open(link) => self.at_caller(link.1, message),
            Event::AtInstance(..) | Event::AtCaller(..) => {}
            Event::Finish { instance, life, request } => self.finish(instance, life, request),
            Event::Tick => {
                (0..self.instances.len()).for_each(|instance| self.tick(instance));
                if !self.events.is_empty() || !self.instances.iter().all(Instance::is_empty) {
                    self.schedule(self.now + 0.1f64.max(self.setting.job / 20.0), Event::Tick);
                }
            }
            Event::CrashInstance(instance) => {
                self.instances[instance] = Instance::new(&self.setting, self.instances[instance].life + 1);
                (0..self.callers.len()).for_each(|caller| self.break_link(caller, instance));
            }
            Event::CrashCaller(caller) => {
                for id in 0..self.requests.len() {
                    if self.requests[id].caller == caller && !matches!(self.requests[id].phase, Phase::New) {
                        self.end(id, End::Lost);
                    }
                }
                (0..self.instances.len()).for_each(|instance| self.break_link(caller, instance));
            }
            Event::Stall(caller, seconds) => self.callers[caller].stalled_until = self.now + seconds,
        }
    }

    /// Returns the link and the time at which a message in this `direction` arrives.
    fn transmit(&mut self, caller: usize, instance: usize, direction: usize) -> ((usize, usize, u32), f64) {
        let arrival = self.now + self.setting.delay * (0.5 + self.rng.f64());
        let link = &mut self.callers[caller].links[instance];
        link.due[direction] = link.due[direction].max(arrival);
        ((caller, instance, link.number), link.due[direction])
    }

    fn tell(&mut self, id: usize, instance: usize, message: ToInstance) {
        self.requests[id].messages += 1;
        let (link, at) = self.transmit(self.requests[id].caller, instance, 0);
        self.schedule(at, Event::AtInstance(link, message));
    }

    fn break_link(&mut self, caller: usize, instance: usize) {
        self.callers[caller].links[instance].number += 1;
        self.on_link_closed(instance, caller);
        for id in 0..self.requests.len() {
            let request = &self.requests[id];
            if request.caller != caller {
                continue;
            }
            if matches!(request.phase, Phase::Sent(at) if at == instance) {
                self.end(id, End::Lost);
            } else if let Some((question, _)) = request.questions.iter().find(|(_, at)| **at == instance) {
                self.at_caller(instance, ToCaller::Answer(*question, Answer::Refuse(Refusal::Unfit)));
            }
        }
    }

    fn arrive(&mut self, id: usize) {
        if self.requests[id].patience.is_finite() {
            self.schedule(self.now + self.requests[id].patience, Event::GiveUp(id));
        }
        let (now, drawn) = (mono(self.now), self.pick(id));
        let asking = &self.callers[self.requests[id].caller].asking;
        if asking.asks_first(Some(Duration::from_secs_f64(self.setting.job)), now) {
            self.ask(id, drawn);
        } else {
            self.send(id, drawn, asking.level(now).map_or(Condition::Fit, Condition::Idle));
        }
    }

    fn pick(&mut self, id: usize) -> usize {
        let endpoints = &self.callers[self.requests[id].caller].endpoints;
        let balancer = Balancer::new(&BalanceParams::PeakEwma, endpoints, 0);
        balancer.pick_for(endpoints, &[], (None, Length::Long), mono(self.now), &mut self.rng).unwrap()
    }

    fn send(&mut self, id: usize, instance: usize, condition: Condition) {
        self.enter(id, Phase::Sent(instance), Leaving::Elsewhere);
        self.callers[self.requests[id].caller].endpoints[instance].0 += 1;
        self.tell(id, instance, ToInstance::Request(id, condition));
    }

    /// Ends the current phase of a request, with its questions.
    fn enter(&mut self, id: usize, phase: Phase, leaving: Leaving) {
        let request = &mut self.requests[id];
        if let Phase::Sent(instance) = std::mem::replace(&mut request.phase, phase) {
            self.callers[request.caller].endpoints[instance].0 -= 1;
        }
        for (question, instance) in std::mem::take(&mut request.questions) {
            self.questions.remove(&question);
            self.tell(id, instance, ToInstance::Question(Question::Withdraw { id: question, leaving }));
        }
    }

    fn end(&mut self, id: usize, end: End) {
        match self.requests[id].phase {
            Phase::Ended(_) => return,
            Phase::Sent(instance) if end == End::GaveUp => self.tell(id, instance, ToInstance::Cancel(id)),
            _ => {}
        }
        self.enter(
            id,
            Phase::Ended(end),
            if end == End::GaveUp { Leaving::GaveUp } else { Leaving::Elsewhere },
        );
        if self.now < self.loops_until {
            let work = self.exponential(self.setting.job);
            self.add_request(self.requests[id].caller, self.now, work);
            let next = self.requests.len() - 1;
            self.requests[next].patience = self.requests[id].patience;
        }
    }

    fn put(&mut self, id: usize, instance: usize, question: impl Fn(u32) -> Question) {
        self.serial += 1;
        self.questions.insert(self.serial, id);
        self.requests[id].questions.insert(self.serial, instance);
        self.tell(id, instance, ToInstance::Question(question(self.serial)));
    }

    fn ask(&mut self, id: usize, drawn: usize) {
        let mut others: Vec<usize> = (0..self.instances.len()).filter(|one| *one != drawn).collect();
        self.rng.shuffle(&mut others);
        self.enter(id, Phase::New, Leaving::Elsewhere);
        let caller = &self.callers[self.requests[id].caller];
        caller.asking.spend(mono(self.now));
        let chosen = std::iter::once(drawn).chain(others).take(WIDTH);
        let asked: Vec<_> = chosen.map(|instance| (instance, caller.endpoints[instance].0, None)).collect();
        for (instance, ..) in &asked {
            self.put(id, *instance, |id| Question::Ask { id, kind: RequestKind::CONNECTION });
        }
        self.requests[id].phase = Phase::Asking { asked };
    }

    fn offer(&mut self, id: usize) {
        let offers = Offers::new(self.rng.u64(..));
        self.enter(id, Phase::Offering(offers), Leaving::Elsewhere);
        self.renew(id);
    }

    fn renew(&mut self, id: usize) {
        let instances: Vec<u64> = (0..self.instances.len() as u64).collect();
        let request = &mut self.requests[id];
        let Phase::Offering(offers) = &mut request.phase else { return };
        let Renewal { withdraw, offer } = offers.renew(&instances);
        let is_moved = request.waiting_since.is_some();
        let waited = Duration::from_secs_f64(self.now - *request.waiting_since.get_or_insert(self.now));
        let ended = request.questions.extract_if(.., |_, instance| withdraw.contains(&(*instance as u64)));
        for (question, instance) in ended.collect::<Vec<_>>() {
            self.questions.remove(&question);
            let withdrawal = Question::Withdraw { id: question, leaving: Leaving::Elsewhere };
            self.tell(id, instance, ToInstance::Question(withdrawal));
        }
        for instance in offer {
            let offer = Offer { priority: Priority::Default, waited, is_stream: false, is_moved };
            self.put(id, instance as usize, |id| Question::Offer { id, offer });
        }
        self.schedule(self.now + Offers::interval(waited).as_secs_f64(), Event::Renew(id));
    }

    fn at_caller(&mut self, instance: usize, message: ToCaller) {
        let now = mono(self.now);
        match message {
            ToCaller::Response(id) => self.end(id, End::Served(self.now - self.requests[id].arrived)),
            ToCaller::Declined(id, _) if matches!(self.requests[id].phase, Phase::Ended(_)) => {}
            ToCaller::Declined(id, Declined::Busy(work)) => {
                let asking = &self.callers[self.requests[id].caller].asking;
                asking.note_round_trip(Duration::from_secs_f64(2.0 * self.setting.delay), now);
                if asking.is_worth(work, now) {
                    asking.note_busy(work, now);
                    self.ask(id, instance);
                } else {
                    self.send(id, instance, Condition::Fit);
                }
            }
            ToCaller::Declined(id, _) => self.offer(id),
            ToCaller::Answer(question, answer) => {
                let Some(id) = self.questions.remove(&question) else { return };
                self.requests[id].questions.remove(&question);
                self.on_answer(id, instance, answer);
            }
        }
    }

    fn on_answer(&mut self, id: usize, instance: usize, answer: Answer) {
        let request = &mut self.requests[id];
        match (&mut request.phase, answer) {
            (Phase::Offering(_), Answer::Grant(ticket)) => {
                self.send(id, instance, Condition::Granted(ticket));
            }
            (Phase::Offering(offers), Answer::Refuse(refusal)) => {
                match offers.on_refusal(instance as u64, refusal) {
                    Next::Wait => {}
                    Next::Fail(_) => self.end(id, End::Rejected),
                    Next::Send => self.offer(id),
                }
            }
            (Phase::Asking { asked }, answer) => {
                if let (Answer::Load(load), Some(one)) =
                    (answer, asked.iter_mut().find(|one| one.0 == instance))
                {
                    one.2 = Some(load);
                }
                if request.questions.is_empty() {
                    let answered = asked.iter().filter_map(|(at, own, load)| Some((*at, *own, (*load)?)));
                    let answered = answered.collect();
                    self.choose(id, answered);
                }
            }
            _ => panic!("{answer:?} fits no question"),
        }
    }

    fn choose(&mut self, id: usize, mut answered: Vec<(usize, u32, Load)>) {
        let (caller, now) = (&self.callers[self.requests[id].caller], mono(self.now));
        if let Some((.., drawn)) = answered.first().filter(|(.., load)| load.open > 0) {
            caller.asking.note_busy(drawn.job, now);
        }
        answered.retain(|(.., load)| !load.is_full);
        let rival = |(instance, own, load): &(usize, u32, Load)| {
            let endpoint = &caller.endpoints[*instance];
            Rival::described(endpoint, *load, endpoint.0.saturating_sub(*own), now)
        };
        match answered.get(Rival::least(&answered.iter().map(rival).collect::<Vec<_>>())) {
            Some((instance, ..)) => self.send(id, *instance, Condition::Fit),
            None => self.offer(id),
        }
    }
}
