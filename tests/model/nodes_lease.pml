/* Leases while the voters change (ADR 40). Five machines; 0 owns the group and applies the log with any lag.

   It renews its lease with a majority of the voters that it knows. The coordinator collects releases from a majority
   of the present voters. A machine without a vote may be exchanged for one that remembers nothing. */

#define N 5
#define L 2          /* lease, in ticks */
#define W (L+1)      /* promise */
#ifndef CHANGES
#define CHANGES 3
#endif
#define HAS(m,v) (((m)>>(v))&1)
#define COUNT(m) (HAS(m,0)+HAS(m,1)+HAS(m,2)+HAS(m,3)+HAS(m,4))
#define MAJORITY(m,of) (2*COUNT((m)&(of))>COUNT(of))
#define SAY(what,i) printf(#what); printf(" %d\n", i)

byte voters[CHANGES+1]; byte c = 0;   /* the voters after each change, one bit for each machine */
byte applied = 0; byte waited = W;    /* what the owner knows, and for how long */
bool seen = true;                     /* VotersSeen */
byte left = 0;                        /* of the owner's lease */
byte promise[N]; byte barred = 0;
byte yes = 0; bool granted = false;   /* the coordinator's answers; the group has gone to another node */
byte asked = 0;

#ifdef BUG_NO_WAIT_FOR_OWNER
#define SETTLED true
#else
#define SETTLED seen
#endif
#ifdef BUG_SEEN_AT_ONCE
#define LONG_ENOUGH true
#else
#define LONG_ENOUGH (waited==W)
#endif
#ifdef BUG_ANSWERS_KEPT
#define FORGET skip
#else
#define FORGET yes=0
#endif
#ifdef BUG_NEWCOMER_COUNTS
#define UPHELD (2*COUNT(asked)>COUNT(voters[applied]))
#else
#define UPHELD MAJORITY(asked,voters[applied])
#endif

#define ALONE assert(!(granted && left>0))
#define MAY_ANSWER(v) if :: !HAS(barred,v) -> asked=asked | (1<<v) :: true fi
#define PROMISE(v) if :: HAS(asked,v) -> promise[v]=W :: else fi
#define LESS(x) if :: x>0 -> x-- :: else fi
#define CHANGE(v) :: d_step { !granted && c<CHANGES && SETTLED && COUNT(voters[c] ^ (1<<v))>=2 -> \
    SAY(vote given or taken,v); voters[c+1]=voters[c] ^ (1<<v); c++; seen=false; FORGET }
/* Nothing changes after the grant: an owner or a new machine that knew of a later entry would know of the grant. */
#define EXCHANGE(v) :: d_step { !HAS(voters[c],v) && !granted && (promise[v]>0 || HAS(barred,v)) -> \
    SAY(new machine,v); promise[v]=0; barred=barred & ~(1<<v) }
#define YES(v) :: d_step { !granted && HAS(voters[c] & ~yes,v) && promise[v]==0 -> \
    SAY(says yes,v); barred=barred | (1<<v); yes=yes | (1<<v) }
#define MACHINE(v) CHANGE(v) EXCHANGE(v) YES(v)

active proctype cluster() {
  voters[0]=7;
  do
  :: atomic { MAY_ANSWER(0); MAY_ANSWER(1); MAY_ANSWER(2); MAY_ANSWER(3); MAY_ANSWER(4);
       d_step { if :: UPHELD -> SAY(lease from the set,asked); left=L; ALONE;
                        PROMISE(0); PROMISE(1); PROMISE(2); PROMISE(3); PROMISE(4)
                   :: else fi; asked=0 } }
  :: d_step { applied<c -> SAY(owner applies change,applied+1); applied++; waited=0 }
  :: d_step { !seen && applied==c && LONG_ENOUGH -> SAY(owner has seen change,c); seen=true }
  :: d_step { !granted && MAJORITY(yes,voters[c]) -> SAY(granted elsewhere,0); granted=true; yes=0; ALONE }
  :: d_step { SAY(tick,0); LESS(left); if :: waited<W -> waited++ :: else fi;
       LESS(promise[0]); LESS(promise[1]); LESS(promise[2]); LESS(promise[3]); LESS(promise[4]) }
  YES(0) MACHINE(1) MACHINE(2) MACHINE(3) MACHINE(4)
  od
}
