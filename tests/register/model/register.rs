//! The specification: a linearizable register, in which a write never takes effect after a later
//! write of its client.
//!
//! It sees no versions. It tracks every state that the register can be in after the requests and
//! responses so far, so a history is illegal once none is left.

pub(super) const MAX_WRITES: usize = 3;

/// 0 for the initial value, or one more than the number of the write.
pub(super) type Value = usize;

const VALUES: usize = MAX_WRITES + 1;

/// A set of writes, with one bit for each.
pub(super) type Writes = u8;

#[derive(Clone, Copy)]
struct Possibility {
    value: Value,
    /// The writes that have taken effect, or no longer may.
    settled: Writes,
    /// The result of the current read, if it has taken effect.
    read: Option<Value>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Register {
    /// A set of [`Possibility`], with one word for each `read`.
    possible: [u32; VALUES + 1],
    /// For each write that has started, itself and the earlier writes of its client.
    settles: [Writes; MAX_WRITES],
    is_reading: bool,
}

impl Register {
    pub(super) fn new() -> Register {
        let possible = Default::default();
        let mut register = Register { possible, settles: [0; MAX_WRITES], is_reading: false };
        register.insert(Possibility { value: 0, settled: 0, read: None });
        register
    }

    pub(super) fn is_legal(&self) -> bool {
        self.possible.iter().any(|word| *word != 0)
    }

    pub(super) fn start_write(&mut self, write: usize, earlier_of_client: Writes) {
        self.settles[write] = earlier_of_client | 1 << write;
        self.let_requests_take_effect();
    }

    pub(super) fn acknowledge_write(&mut self, write: usize) {
        self.filter_map(|it| (it.settled & 1 << write != 0).then_some(it));
    }

    pub(super) fn start_read(&mut self) {
        self.is_reading = true;
        self.let_requests_take_effect();
    }

    pub(super) fn finish_read(&mut self, value: Value) {
        self.is_reading = false;
        self.filter_map(|it| (it.read == Some(value)).then_some(Possibility { read: None, ..it }));
    }

    fn let_requests_take_effect(&mut self) {
        loop {
            let before = *self;
            for it in before.possibilities() {
                if self.is_reading && it.read.is_none() {
                    self.insert(Possibility { read: Some(it.value), ..it });
                }
                for (write, settles) in before.settles.into_iter().enumerate() {
                    if settles != 0 && it.settled & 1 << write == 0 {
                        let settled = it.settled | settles;
                        self.insert(Possibility { value: write + 1, settled, ..it });
                    }
                }
            }
            if *self == before {
                return;
            }
        }
    }

    fn filter_map(&mut self, change: impl Fn(Possibility) -> Option<Possibility>) {
        let before = *self;
        self.possible = Default::default();
        before.possibilities().filter_map(change).for_each(|it| self.insert(it));
    }

    fn insert(&mut self, Possibility { value, settled, read }: Possibility) {
        self.possible[read.unwrap_or(VALUES)] |= 1 << (usize::from(settled) * VALUES + value);
    }

    fn possibilities(self) -> impl Iterator<Item = Possibility> {
        self.possible.into_iter().enumerate().flat_map(|(read, mut word)| {
            std::iter::from_fn(move || {
                let bit = (word != 0).then(|| word.trailing_zeros() as usize)?;
                word &= word - 1;
                let read = (read < VALUES).then_some(read);
                Some(Possibility { value: bit % VALUES, settled: (bit / VALUES) as Writes, read })
            })
        })
    }
}
